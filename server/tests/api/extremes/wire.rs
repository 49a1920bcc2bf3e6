//! Sends encoded requests, and reads their results.

use std::fmt;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use prost_reflect::MethodDescriptor;
use serde_json::Value;
use tenure_harness::Server;
use tenure_harness::http::Request;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::cases::Call;

const TIMEOUT: Duration = Duration::from_mins(1);
/// Time after which a call that may wait for others counts as waiting.
const PATIENCE: Duration = Duration::from_millis(200);

#[derive(Clone)]
pub enum Protocol {
    Grpc,
    Json { path: String },
}

#[derive(Debug, PartialEq)]
pub enum Outcome {
    Succeeded,
    Waiting,
    Refused { code: Code, message: String },
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.300}", format!("{self:?}"))
    }
}

impl From<Status> for Outcome {
    fn from(status: Status) -> Outcome {
        match status.code() {
            Code::Ok => Outcome::Succeeded,
            code => Outcome::Refused { code, message: status.message().to_owned() },
        }
    }
}

pub struct Member {
    port: u16,
    channel: Channel,
}

impl Member {
    pub fn connect(server: &Server) -> Member {
        let channel = Endpoint::from_shared(server.endpoint()).unwrap().connect_lazy();
        Member { port: server.launch.client_port, channel }
    }

    /// Makes a JSON call that must succeed.
    pub fn call(&self, path: &str, request: &Value, token: &str) -> Value {
        let (headers, body) = (authorization(token), request.to_string());
        let response = Request { headers: &headers, ..Request::post(path, &body) }.send(self.port);
        assert_eq!(response.status, 200, "{path} {request}: {}", response.body);
        serde_json::from_str(&response.body).unwrap()
    }

    /// Sends a request. Of a stream, only the first response counts. An empty token is omitted.
    pub async fn send(
        &self,
        method: &MethodDescriptor,
        protocol: Protocol,
        request: &Call,
        token: &str,
    ) -> Outcome {
        let may_wait =
            method.is_server_streaming() || ["Acquire", "Campaign", "Lock"].contains(&method.name());
        // The valid request never waits, and must get its response on a busy machine too.
        let may_wait = may_wait && !request.is_valid;
        let timeout = if may_wait { PATIENCE } else { TIMEOUT };

        let outcome = match protocol {
            Protocol::Grpc => {
                tokio::time::timeout(timeout, self.send_grpc(method, request, token)).await.ok()
            }
            Protocol::Json { path } => {
                let (port, headers, body) = (self.port, authorization(token), request.message.json.clone());
                let send = move || {
                    send_json(Request { headers: &headers, ..Request::post(&path, &body) }, port, timeout)
                };
                let sent = tokio::task::spawn_blocking(send).await;
                sent.unwrap_or_else(|error| Some(Status::unavailable(error.to_string()).into()))
            }
        };
        outcome.unwrap_or_else(|| {
            if may_wait { Outcome::Waiting } else { Status::deadline_exceeded("no response").into() }
        })
    }

    async fn send_grpc(&self, method: &MethodDescriptor, request: &Call, token: &str) -> Outcome {
        let length = u32::try_from(request.message.protobuf.len()).unwrap().to_be_bytes();
        let body = Body::new(Full::new(Bytes::from([&[0], &length[..], &request.message.protobuf].concat())));
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        let mut head = http::Request::post(path).header("content-type", "application/grpc");
        if !token.is_empty() {
            head = head.header("token", token);
        }

        let mut channel = self.channel.clone();
        let response = async {
            poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(head.body(body).unwrap()).await
        };
        let response = match response.await {
            Ok(response) => response,
            Err(error) => return Status::unavailable(format!("{error:?}")).into(),
        };

        if let Some(status) = Status::from_header_map(response.headers()) {
            return status.into();
        }
        match response.into_body().frame().await {
            Some(Ok(frame)) => {
                frame.trailers_ref().and_then(Status::from_header_map).map_or(Outcome::Succeeded, Into::into)
            }
            failure => Status::unavailable(format!("{failure:?}")).into(),
        }
    }
}

fn authorization(token: &str) -> String {
    if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") }
}

/// Returns the protocols that serve a method, gRPC first.
pub fn protocols(method: &MethodDescriptor) -> Vec<Protocol> {
    [Protocol::Grpc].into_iter().chain(route(method).map(|path| Protocol::Json { path })).collect()
}

/// Returns the path of a method's HTTP rule.
fn route(method: &MethodDescriptor) -> Option<String> {
    let option = method.parent_pool().get_extension_by_name("google.api.http").unwrap();
    let options = method.options();
    let rule = options.get_extension(&option);
    let path = rule.as_message()?.get_field_by_name("post")?.as_str()?.to_owned();
    Some(path).filter(|path| !path.is_empty())
}

/// Returns `None` if there is no response in time.
fn send_json(request: Request<'_>, port: u16, timeout: Duration) -> Option<Outcome> {
    let response = request.send_until(port, timeout, |response| response.status == 200)?;
    if response.status == 200 {
        return Some(Outcome::Succeeded);
    }

    // A stream wraps its error.
    let body: Value = serde_json::from_str(&response.body).unwrap_or_default();
    let error = if body["error"].is_object() { &body["error"] } else { &body };
    let code = error["code"].as_i64().or_else(|| error["grpc_code"].as_i64());
    let code = code.map_or(Code::Internal, |code| Code::from_i32(code as i32));
    Some(Outcome::Refused { code, message: error["message"].as_str().unwrap_or(&response.body).to_owned() })
}
