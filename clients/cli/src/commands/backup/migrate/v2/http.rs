//! A client for `/v2/keys` at one member.

use std::error::Error;
use std::future::poll_fn;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Full, Limited};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tenure_client::{Client, endpoint_url};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::Request;
use tonic::transport::Channel;

use crate::connection::certificates::Certificates;
use crate::connection::plain_endpoint;
use crate::failure::Failure;

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(120);
const RESPONSE_BYTES_MAX: usize = 1 << 30;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/');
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
        let body = timeout(PROBE_TIMEOUT, member.exchange("GET", key, "quorum=true", "")).await??;
        Ok::<_, Box<dyn Error>>((member, body))
    });

    let mut result = Probe::Failed(String::new());
    for probed in futures::future::join_all(probes).await {
        result = match (probed, result) {
            (Ok((member, (_, body))), _) if is_answer(&body) => return Probe::Served(member),
            (Ok((_, (status, body))), _) if body.get("errorCode").is_some() || status == 421 => {
                Probe::Refused(body.to_string())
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

    /// Sends a request, and returns the node of its response. That is null if the key is missing.
    pub async fn call(&self, method: &str, key: &str, query: &str, form: &str) -> Result<Value, Failure> {
        let context = format!("{method} of the v2 key {key:?} at {} failed", self.url);
        match timeout(TIMEOUT, self.exchange(method, key, query, form)).await {
            Ok(Ok((_, mut body))) if is_answer(&body) => Ok(body["node"].take()),
            Ok(Ok((status, body))) => Err(Failure::failed(format!("{context}: HTTP {status}: {body}"))),
            Ok(Err(error)) => Err(Failure::unreachable(format!("{context}: {error}"))),
            Err(error) => Err(Failure::unreachable(format!("{context}: {error}"))),
        }
    }

    /// Returns the status and body of a response. Of a body that is not JSON, returns the start.
    async fn exchange(
        &self,
        method: &str,
        key: &str,
        query: &str,
        form: &str,
    ) -> Result<(u16, Value), Box<dyn Error>> {
        let target = format!("/v2/keys{}?{query}", escape(key));
        let (status, body) = match self.channel.clone() {
            Some(channel) => self.send_with_tls(channel, method, &target, form).await?,
            None => self.send_without_tls(method, &target, form).await?,
        };

        let excerpt = |_| String::from_utf8_lossy(&body[..body.len().min(200)]).trim().into();
        Ok((status, serde_json::from_slice(&body).unwrap_or_else(excerpt)))
    }

    async fn send_with_tls(
        &self,
        mut channel: Channel,
        method: &str,
        target: &str,
        form: &str,
    ) -> Result<(u16, Vec<u8>), Box<dyn Error>> {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in &self.headers {
            request = request.header(*name, value);
        }

        poll_fn(|context| channel.poll_ready(context)).await?;
        let response = channel.call(request.body(Body::new(Full::from(form.to_owned())))?).await?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok((status, body.map_err(|error| error.to_string())?.to_bytes().into()))
    }

    /// Uses HTTP/1.0, in which a response has no chunks and ends with its connection.
    async fn send_without_tls(
        &self,
        method: &str,
        target: &str,
        form: &str,
    ) -> Result<(u16, Vec<u8>), Box<dyn Error>> {
        let host = self.url.trim_start_matches("http://");
        let headers: String =
            self.headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        let length = form.len();
        let request = format!(
            "{method} {target} HTTP/1.0\r\nhost: {host}\r\ncontent-length: {length}\r\n{headers}\r\n{form}"
        );

        let mut socket = TcpStream::connect(host).await?;
        socket.write_all(request.as_bytes()).await?;
        let mut response = Vec::new();
        socket.take(RESPONSE_BYTES_MAX as u64).read_to_end(&mut response).await?;

        let end = response.windows(4).position(|bytes| bytes == b"\r\n\r\n").ok_or("no HTTP response")?;
        let status = str::from_utf8(&response[..end])?.split(' ').nth(1).unwrap_or_default().parse()?;
        Ok((status, response.split_off(end + 4)))
    }
}
