//! Sends a request through one of the server's entrances, and returns its first response.

use std::future::poll_fn;

use bytes::Bytes;
use futures::{SinkExt, StreamExt, stream};
use http_body_util::{BodyExt, Full};
use prost::Message as _;
use prost_reflect::{DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::Value;
use tenure_grpc::tenure_v1::multiplexer_client::MultiplexerClient;
use tenure_harness::http::Request;
use tenure_proto::tenure::v1::MultiplexedRequest;
use tenure_proto::tenure::v1::multiplexed_request::Method;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::{TIMEOUT, services};

/// A response as JSON, or the code and message of an error.
pub type Outcome = Result<Value, (Code, String)>;

#[derive(Clone, Copy, Debug)]
pub enum Entrance {
    Grpc,
    Json,
    WebSocket,
    Multiplexer,
}

impl Entrance {
    pub fn serves(self, method: &MethodDescriptor) -> bool {
        match self {
            Entrance::Grpc => true,
            Entrance::Json | Entrance::WebSocket => !services::paths(method).is_empty(),
            Entrance::Multiplexer => multiplexed(method).is_some(),
        }
    }
}

pub fn multiplexed(method: &MethodDescriptor) -> Option<Method> {
    match method.full_name() {
        "tenure.v1.Locks.Acquire" => Some(Method::Acquire),
        "tenure.v1.Locks.Release" => Some(Method::Release),
        "tenure.v1.Sessions.Beat" => Some(Method::Beat),
        "tenure.v1.Sessions.EndAcquisitions" => Some(Method::EndAcquisitions),
        _ => None,
    }
}

pub struct Exchange<'a> {
    pub port: u16,
    pub channel: &'a Channel,
    pub token: Option<&'a str>,
    pub method: &'a MethodDescriptor,
    /// The request as JSON.
    pub request: &'a str,
}

impl Exchange<'_> {
    pub async fn send(&self, entrance: Entrance) -> Outcome {
        let response = match entrance {
            Entrance::Grpc => self.send_grpc().await,
            Entrance::Json => self.send_json(),
            Entrance::WebSocket => self.send_websocket().await,
            Entrance::Multiplexer => self.send_multiplexed().await,
        }?;

        // A refused watch is cancelled, and its stream stays open.
        let Some(reason) = response["cancel_reason"].as_str() else { return Ok(response) };
        let mut codes = (0..=16).map(Code::from_i32);
        let error = codes.find_map(|code| {
            Some((code, reason.strip_prefix(&format!("rpc error: code = {code:?} desc = "))?.to_owned()))
        });
        Err(error.expect(reason))
    }

    async fn send_grpc(&self) -> Outcome {
        let message = self.encode();
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let body = Body::new(Full::new(Bytes::from([&[0], &length[..], &message].concat())));
        let path = format!("/{}/{}", self.method.parent_service().full_name(), self.method.name());
        let mut head = http::Request::post(path).header("content-type", "application/grpc");
        if let Some(token) = self.token {
            head = head.header("token", token);
        }

        let mut channel = self.channel.clone();
        poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let mut response = channel.call(head.body(body).unwrap()).await.unwrap();

        let mut status = Status::from_header_map(response.headers());
        let mut received = Vec::new();
        loop {
            if let Some(status) = status {
                return Err((status.code(), status.message().to_owned()));
            }
            if let Some(([_, length @ ..], rest)) = received.split_first_chunk::<5>()
                && let Some(message) = rest.get(..u32::from_be_bytes(*length) as usize)
            {
                return Ok(self.decode(message));
            }

            let frame = response.frame().await.unwrap().unwrap();
            status = frame.trailers_ref().and_then(Status::from_header_map);
            received.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }

    fn send_json(&self) -> Outcome {
        let headers = &self.token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
        let paths = services::paths(self.method);
        let request = Request { headers, ..Request::post(&paths[0], self.request) };

        let response = request.send_until(self.port, TIMEOUT, |response| response.body.contains('\n'));
        parse_json(response.expect(&paths[0]).body.lines().next().unwrap())
    }

    async fn send_websocket(&self) -> Outcome {
        let url = format!("ws://127.0.0.1:{}{}", self.port, services::paths(self.method)[0]);
        let mut request = url.into_client_request().unwrap();
        if let Some(token) = self.token {
            let protocols = format!("Bearer, {token}").parse().unwrap();
            request.headers_mut().insert("sec-websocket-protocol", protocols);
        }

        let connection = tokio::net::TcpStream::connect(("127.0.0.1", self.port)).await.unwrap();
        let (mut socket, _) = tokio_tungstenite::client_async(request, connection).await.unwrap();
        socket.send(Message::text(self.request)).await.unwrap();
        parse_json(socket.next().await.unwrap().unwrap().to_text().unwrap())
    }

    async fn send_multiplexed(&self) -> Outcome {
        let call = MultiplexedRequest {
            id: 1,
            method: multiplexed(self.method).unwrap().into(),
            message: self.encode().into(),
            metadata: self.token.map(|token| ("token".to_owned(), token.to_owned())).into_iter().collect(),
        };
        let requests = stream::iter([call]).chain(stream::pending());
        let responses = MultiplexerClient::new(self.channel.clone()).run(requests).await.unwrap();

        // The first response only confirms the stream.
        let response = responses.into_inner().skip(1).next().await.unwrap().unwrap();
        match Code::from_i32(response.code) {
            Code::Ok => Ok(self.decode(&response.message)),
            code => Err((code, response.error)),
        }
    }

    fn encode(&self) -> Vec<u8> {
        let mut json = serde_json::Deserializer::from_str(self.request);
        DynamicMessage::deserialize(self.method.input(), &mut json).expect(self.request).encode_to_vec()
    }

    fn decode(&self, message: &[u8]) -> Value {
        let options = SerializeOptions::new().use_proto_field_name(true);
        let message = DynamicMessage::decode(self.method.output(), message).unwrap();
        message.serialize_with_options(serde_json::value::Serializer, &options).unwrap()
    }
}

/// Parses a response of the gateway, which wraps the results and errors of streams.
fn parse_json(text: &str) -> Outcome {
    let body: Value = serde_json::from_str(text).expect(text);
    let error = match &body["error"] {
        Value::Null => return Ok(body.get("result").unwrap_or(&body).clone()),
        Value::String(_) => &body,
        wrapped => wrapped,
    };

    let code = Code::from_i32(error["code"].as_i64().expect(text) as i32);
    Err((code, error["message"].as_str().expect(text).to_owned()))
}
