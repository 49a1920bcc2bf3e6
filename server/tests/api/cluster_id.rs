//! Tests the metadata `tenure-cluster-id`, with which a client names the cluster that it expects.

use serde_json::{Value, json};
use tenure_grpc::etcdserverpb::kv_client::KvClient;
use tenure_grpc::etcdserverpb::watch_client::WatchClient;
use tenure_harness::{Server, http};
use tenure_proto::etcdserverpb::{PutRequest, RangeRequest, WatchRequest};
use tonic::transport::Channel;
use tonic::{Code, Request};
use tonic_types::StatusExt;

fn for_cluster<T>(id: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("tenure-cluster-id", id.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn call_for_another_cluster_is_refused_and_not_executed() {
    let server = Server::start();
    let channel = Channel::from_shared(server.endpoint()).unwrap().connect().await.unwrap();
    let mut kv = KvClient::new(channel.clone());
    let put = PutRequest { key: "a".into(), ..PutRequest::default() };
    let range = RangeRequest { key: "a".into(), serializable: true, ..RangeRequest::default() };
    let header = kv.put(put.clone()).await.unwrap().into_inner().header.unwrap();
    let own = format!("{:x}", header.cluster_id);

    let watch_requests = futures::stream::pending::<WatchRequest>();
    let refusals = [
        kv.put(for_cluster("abc", put.clone())).await.unwrap_err(),
        kv.range(for_cluster("abc", range.clone())).await.unwrap_err(),
        WatchClient::new(channel).watch(for_cluster("abc", watch_requests)).await.unwrap_err(),
    ];
    for refusal in refusals {
        let info = refusal.get_details_error_info().unwrap();
        assert_eq!(refusal.code(), Code::FailedPrecondition);
        assert_eq!((&*info.domain, &*info.reason), ("tenure", "CLUSTER_CHANGED"));
        assert_eq!(info.metadata["cluster_id"], own);
        assert_eq!(info.metadata["revision"], header.revision.to_string());
    }

    for malformed in ["", "0xabc", "-1", "14841639068965178418"] {
        let refusal = kv.put(for_cluster(malformed, put.clone())).await.unwrap_err();
        assert_eq!(refusal.code(), Code::InvalidArgument, "{malformed}");
    }

    for admitted in [&own, "0"] {
        let response = kv.range(for_cluster(admitted, range.clone())).await.unwrap().into_inner();
        assert_eq!(response.kvs[0].version, 1);
    }
}

#[test]
fn http_header_names_the_cluster() {
    let server = Server::start();
    let port = server.launch.client_port;
    let headers = "Tenure-Cluster-Id: abc\r\n";

    let refusal =
        http::Request { headers, ..http::Request::post("/v3/kv/put", r#"{"key":"YQ=="}"#) }.send(port);
    let body: Value = serde_json::from_str(&refusal.body).unwrap();
    assert_eq!(refusal.status, 400);
    assert_eq!(body["details"][0]["reason"], "CLUSTER_CHANGED");
    assert_eq!(body["details"][0]["metadata"]["revision"], json!("1"));

    let get = http::Request { host: "localhost", ..http::Request::get("/v1/keys/a") };
    let put = http::Request { method: "PUT", headers, body: "value", ..get };
    let refusal = put.send(port);
    assert_eq!(refusal.status, 400);
    assert!(refusal.body.contains("is for cluster abc"), "{}", refusal.body);

    assert_eq!(get.send(port).status, 404);
}
