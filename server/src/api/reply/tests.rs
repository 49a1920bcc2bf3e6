//! Tests of responses that are sent in frames.

use http_body_util::BodyExt;
use prost::Message;
use tenure_proto::etcdserverpb::response_op::Response as Outcome;
use tenure_proto::etcdserverpb::*;
use tenure_proto::mvccpb::KeyValue;

use super::*;
use crate::metrics::{Registry, Responses};

/// Encodes a message with prost and prepends gRPC's prefix.
fn prefixed(message: &impl Message) -> Vec<u8> {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
}

pub fn assert_encodes_like_prost<M: Divisible>(message: M) {
    let expected = prefixed(&message);
    let mut parts = Parts::of([message]).unwrap();

    let mut encoded = Vec::new();
    while parts.length() > 0 {
        let frame = parts.next_frame();
        assert!((1..=FRAME_BYTES).contains(&frame.len()));
        encoded.extend(frame);
    }
    assert!(encoded == expected, "{}", std::any::type_name::<M>());
}

fn range(keys: i64, value: &Bytes) -> RangeResponse {
    let kv = |version| KeyValue { key: "key".into(), version, value: value.clone(), ..KeyValue::default() };
    let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
    RangeResponse { header, kvs: (0..keys).map(kv).collect(), more: true, count: keys }
}

/// Returns the body and status that a client would receive.
async fn receive<T>(response: Response<T>) -> (Bytes, Status) {
    let mut sent = http::Response::new(Body::empty());
    *sent.extensions_mut() = response.into_parts().2;
    substitute(&mut sent);

    let body = sent.into_body().collect().await.unwrap();
    let status = Status::from_header_map(body.trailers().unwrap()).unwrap();
    (body.to_bytes(), status)
}

#[test]
fn nested_transactions_encode_like_prost() {
    for (keys, value_bytes) in [(0, 0), (1, 1), (10_000, 3), (200, 1_000), (3, 200_000)] {
        let range = range(keys, &vec![7; value_bytes].into());
        let put = PutResponse { header: range.header, prev_kv: range.kvs.first().cloned() };
        let delete = DeleteRangeResponse { header: range.header, deleted: keys, prev_kvs: range.kvs.clone() };
        let responses = [
            Some(Outcome::ResponseRange(range.clone())),
            Some(Outcome::ResponsePut(put)),
            None,
            Some(Outcome::ResponseDeleteRange(delete)),
        ];
        let responses = responses.map(|response| ResponseOp { response }).to_vec();
        let mut txn = TxnResponse { header: range.header, succeeded: true, responses };
        txn.responses.insert(1, ResponseOp { response: Some(Outcome::ResponseTxn(txn.clone())) });

        assert_encodes_like_prost(txn);
        assert_encodes_like_prost(RangeStreamResponse { range_response: Some(range) });
    }
}

#[tokio::test]
async fn stream_preserves_message_order_until_an_error() {
    let messages = [1, 10_000, 2, 5_000, 3].map(|keys| range(keys, &"value".into()));
    let expected: Vec<u8> = messages.iter().flat_map(prefixed).collect();
    // One message is passed already encoded. The item after the error must not be sent.
    let items = messages.into_iter().map(|message| match message.count {
        5_000 => Ok(Item::Encoded(stream::iter([Ok(prefixed(&message).into())]).boxed())),
        _ => Ok(Item::Ready(message)),
    });
    let end = [Err(Status::aborted("end")), Ok(Item::Ready(RangeResponse::default()))];

    let (body, status) = receive(streaming(stream::iter(items.chain(end)))).await;
    assert!(body == expected);
    assert_eq!(status.message(), "end");
}

#[tokio::test(start_paused = true)]
async fn unpolled_response_is_freed_after_a_timeout() {
    let budget = Budget::new(1 << 20, 1 << 30, Responses::new(&Registry::default()));
    tokio::spawn(budget.clone().supervise());
    let value = Bytes::from(vec![7; 1_000]);
    let response = budgeted(&budget, || async { Ok(range(10_000, &value)) }).await.unwrap();
    assert!(!value.is_unique());

    tokio::time::sleep(std::time::Duration::from_mins(2)).await;
    assert!(value.is_unique());
    assert_eq!(receive(response).await.1.code(), tonic::Code::Unavailable);
}
