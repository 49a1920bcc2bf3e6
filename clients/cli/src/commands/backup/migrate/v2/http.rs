//! A client for the v2 API at one member.

use std::error::Error;
use std::future::poll_fn;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tenure_client::{Client, endpoint_url};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::HOST;
use tonic::codegen::http::{self, Request};
use tonic::transport::Channel;

use crate::connection::certificates::Certificates;
use crate::connection::plain_endpoint;
use crate::failure::Failure;

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_mins(2);
const RESPONSE_BYTES_MAX: usize = 1 << 30;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');
const INDEX_HEADER: &str = "x-etcd-index";
const KEY_NOT_FOUND: u64 = 100;
const NOT_A_DIRECTORY: u64 = 104;

/// The result of probing a cluster's v2 API.
pub enum Probe {
    Served(Member),
    Disabled,
    /// The API is enabled, and has refused the request for this reason.
    Refused(String),
    /// No member has responded.
    Failed(String),
}

pub struct Response {
    status: u16,
    /// The member's v2 index, or 0 if the response has none.
    pub index: i64,
    /// Of a body that is not JSON, its start as a string.
    pub body: Value,
}

impl Response {
    fn new(status: u16, index: Option<&str>, body: &[u8]) -> Response {
        let index = index.and_then(|index| index.trim().parse().ok()).unwrap_or(0);
        let excerpt = |_| String::from_utf8_lossy(&body[..body.len().min(200)]).trim().into();
        Response { status, index, body: serde_json::from_slice(body).unwrap_or_else(excerpt) }
    }
}

pub struct Member {
    url: String,
    /// HTTP/2 with TLS. Clear text uses HTTP/1, because etcd takes all other HTTP/2 for gRPC.
    channel: Option<Channel>,
    headers: Vec<(&'static str, String)>,
}

/// Looks for a member of `cluster` that lets `user` read `key`.
pub async fn probe(
    cluster: &Client,
    certificates: &Certificates,
    user: Option<(String, String)>,
    key: &str,
) -> Probe {
    let user = user.as_ref();
    let probes = cluster.endpoints().into_iter().map(|address| async move {
        let member = timeout(PROBE_TIMEOUT, Member::connect(address, certificates, user)).await??;
        let target = key_target(key, "quorum=true");
        let response = timeout(PROBE_TIMEOUT, member.exchange("GET", &target, "")).await??;
        Ok::<_, Box<dyn Error>>((member, response))
    });

    let mut result = Probe::Failed(String::new());
    for probed in futures::future::join_all(probes).await {
        result = match (probed, result) {
            (Ok((member, Response { body, .. })), _) if is_answer(&body) => return Probe::Served(member),
            (Ok((_, Response { status, body, .. })), _)
                if body.get("errorCode").is_some() || matches!(status, 401 | 403 | 421) =>
            {
                Probe::Refused(body.to_string())
            }
            (Ok((_, Response { status: status @ 500.., body, .. })), Probe::Failed(_)) => {
                Probe::Failed(format!("HTTP {status}: {body}"))
            }
            (Ok(_), Probe::Failed(_)) => Probe::Disabled,
            (Err(error), Probe::Failed(_)) => Probe::Failed(error.to_string()),
            (_, earlier) => earlier,
        };
    }
    result
}

/// Returns whether a response has a node, or says that there is none.
fn is_answer(body: &Value) -> bool {
    body.get("action").is_some()
        || matches!(body["errorCode"].as_u64(), Some(KEY_NOT_FOUND | NOT_A_DIRECTORY))
}

fn key_target(key: &str, query: &str) -> String {
    format!("/v2/keys{}?{query}", escape(key))
}

pub fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

impl Member {
    async fn connect(
        address: &str,
        certificates: &Certificates,
        user: Option<&(String, String)>,
    ) -> Result<Member, Box<dyn Error>> {
        let mut headers = vec![("content-type", "application/x-www-form-urlencoded".to_owned())];
        if let Some((name, password)) = user {
            headers
                .push(("authorization", format!("Basic {}", STANDARD.encode(format!("{name}:{password}")))));
        }

        let files = certificates.files_for(address)?;
        let url = endpoint_url(address, files.is_some())?;
        let Some(files) = files else { return Ok(Member { url, channel: None, headers }) };

        // A pipe has been read by the cluster's v3 client, and opening it again could block.
        let mut paths = files.ca.iter().chain(files.identity.iter().flat_map(|(cert, key)| [cert, key]));
        if !paths.all(|path| path.is_file()) {
            return Err("certificates and keys must be regular files".into());
        }
        let channel = files.apply_to(plain_endpoint(&url)?)?.connect().await?;
        Ok(Member { url, channel: Some(channel), headers })
    }

    /// Sends a request for a key. The response's node is null if the key is missing.
    pub async fn call(&self, method: &str, key: &str, query: &str, form: &str) -> Result<Response, Failure> {
        let context = format!("{method} of the v2 key {key:?} at {} failed", self.url);
        match self.exchange(method, &key_target(key, query), form).await {
            Ok(response) if is_answer(&response.body) => Ok(response),
            Ok(Response { status, body, .. }) => {
                Err(Failure::failed(format!("{context}: HTTP {status}: {body}")))
            }
            Err(error) => Err(Failure::unreachable(format!("{context}: {error}"))),
        }
    }

    /// Returns the body at a path that only etcd serves, whatever the status.
    pub async fn get(&self, path: &str) -> Result<Value, Failure> {
        let failure = |error| Failure::unreachable(format!("GET of {}{path} failed: {error}", self.url));
        Ok(self.exchange("GET", path, "").await.map_err(failure)?.body)
    }

    async fn exchange(&self, method: &str, target: &str, form: &str) -> Result<Response, Box<dyn Error>> {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }
        let request = request.body(Body::new(Full::from(form.to_owned())))?;

        let exchange = async {
            let (head, body) = self.send(request).await?.into_parts();
            let body =
                Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| error.to_string())?;
            let index = head.headers.get(INDEX_HEADER).and_then(|index| index.to_str().ok());
            Ok(Response::new(head.status.as_u16(), index, &body.to_bytes()))
        };
        timeout(TIMEOUT, exchange).await?
    }

    async fn send(&self, mut request: Request<Body>) -> Result<http::Response<Body>, Box<dyn Error>> {
        if let Some(mut channel) = self.channel.clone() {
            poll_fn(|context| channel.poll_ready(context)).await?;
            return Ok(channel.call(request).await?);
        }

        let host = self.url.trim_start_matches("http://");
        request.headers_mut().insert(HOST, host.parse()?);
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(TcpStream::connect(host).await?)).await?;
        // The connection ends with its response.
        tokio::spawn(connection);
        Ok(sender.send_request(request).await?.map(Body::new))
    }
}
