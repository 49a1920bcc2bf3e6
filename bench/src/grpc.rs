//! A minimal gRPC client over HTTP/2 for load generation: unary calls and bidirectional streams.
//!
//! Client and server share the machine's cores, so all CPU time spent here is taken from the
//! server. A general gRPC client costs about as much per call as the server does. This client uses
//! h2 directly. It has no queue before the connection, no task or timer per call, and one
//! allocation per request.
//!
//! It is independent of etcd: messages are prost messages, and responses are bytes that the caller
//! decodes or ignores.

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::poll_fn;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, Version};
use prost::Message;
use rustls::pki_types::ServerName;
use tenure_grpc::coalesced::CoalescedWrites;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::access::Access;
use crate::failure::Failure;

/// Flow-control windows in bytes, per stream and per connection. They are large enough never to
/// limit the server.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 64 << 20;
/// Maximum number of open streams until the server has sent its own limit.
const STREAMS_BEFORE_SETTINGS: usize = 1 << 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Length of the prefix of a gRPC message: a compression flag of one byte, and the message length
/// in four.
const PREFIX_BYTES: usize = 5;
/// Longest accepted message. A longer one indicates a corrupt stream.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// A server's address, `host:port` with or without a scheme, and its TLS settings and credentials.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    authority: Authority,
    is_tls: bool,
    pub(crate) access: Arc<Access>,
}

impl Endpoint {
    pub(crate) fn with_access(&self, access: &Arc<Access>) -> Self {
        Self { access: access.clone(), ..self.clone() }
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let https_address = text.strip_prefix("https://");
        let address = https_address.unwrap_or(text.trim_prefix("http://")).trim_end_matches('/');
        let authority = Authority::from_str(address)
            .map_err(|error| format!("invalid endpoint {text}: {error}; expected host:port"))?;
        match authority.port() {
            Some(_) => Ok(Self { authority, is_tls: https_address.is_some(), access: Arc::default() }),
            None => Err(format!("endpoint {text} has no port; expected host:port")),
        }
    }
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.authority.fmt(f)
    }
}

/// An HTTP/2 connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: SendRequest<Bytes>,
    authority: Authority,
    /// The token of a login.
    authorization: Option<HeaderValue>,
}

impl Connection {
    /// Connects within [`CONNECT_TIMEOUT`], and logs in if the endpoint has a user.
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Self, Failure> {
        let connect_error =
            |reason: String| Failure::disconnected(format!("cannot connect to {endpoint}: {reason}"));
        let requests = tokio::time::timeout(CONNECT_TIMEOUT, dial(endpoint))
            .await
            .map_err(|_| connect_error(format!("no response within {CONNECT_TIMEOUT:?}")))?
            .map_err(connect_error)?;

        let mut connection = Self { requests, authority: endpoint.authority.clone(), authorization: None };
        connection.authorization = endpoint.access.token(&connection).await?;
        Ok(connection)
    }

    /// Returns a handle for calls of `path`, such as `/etcdserverpb.KV/Put`. Each concurrent caller
    /// needs its own.
    pub(crate) fn method(&self, path: &'static str) -> Method {
        let mut head = Request::post(format!("http://{}{path}", self.authority))
            .version(Version::HTTP_2)
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .body(())
            .expect("a parsed authority and a constant path make a valid URI");

        if let Some(token) = &self.authorization {
            head.headers_mut().insert("token", token.clone());
        }
        Method { requests: self.requests.clone(), head }
    }
}

/// Opens a TCP connection, and starts TLS if the endpoint uses it, then HTTP/2.
async fn dial(endpoint: &Endpoint) -> Result<SendRequest<Bytes>, String> {
    let socket = TcpStream::connect(endpoint.authority.as_str()).await.map_err(|error| error.to_string())?;
    socket.set_nodelay(true).map_err(|error| error.to_string())?;
    if !endpoint.is_tls {
        return handshake(socket).await.map_err(|error| error.to_string());
    }

    let Some(tls) = endpoint.access.tls.clone() else {
        return Err("https endpoints require --cacert".to_owned());
    };
    // A server name has no brackets around an IPv6 address.
    let host = endpoint.authority.host().trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
    let socket = TlsConnector::from(tls).connect(name, socket).await.map_err(|error| error.to_string())?;
    handshake(socket).await.map_err(|error| error.to_string())
}

/// Starts HTTP/2, and a task that drives the connection.
async fn handshake<S>(socket: S) -> Result<SendRequest<Bytes>, h2::Error>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (requests, connection) = h2::client::Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .initial_max_send_streams(STREAMS_BEFORE_SETTINGS)
        .enable_push(false)
        .handshake(CoalescedWrites::new(socket))
        .await?;

    // A connection error also fails every call, so the task can ignore the error.
    tokio::spawn(async move { connection.await.ok() });
    Ok(requests)
}

/// A gRPC method on one connection.
pub(crate) struct Method {
    requests: SendRequest<Bytes>,
    head: Request<()>,
}

impl Method {
    /// Calls the method and returns the response message, not decoded.
    pub(crate) async fn call(&mut self, message: &impl Message) -> Result<Bytes, Failure> {
        let end_of_stream = true;
        let (response, mut request_body) = self.start().await?;
        request_body.send_data(encode_frame(message), end_of_stream).map_err(from_h2)?;

        let (head, mut body) = response.await.map_err(from_h2)?.into_parts();
        // A call that fails at once has its status in the headers instead of the trailers.
        if let Some(status) = status_of(&head.headers) {
            status?;
        }

        let mut payload = Bytes::new();
        while let Some(chunk) = body.data().await {
            let chunk = chunk.map_err(from_h2)?;
            body.flow_control().release_capacity(chunk.len()).map_err(from_h2)?;
            // Most responses arrive in one chunk, which is then not copied.
            payload = if payload.is_empty() { chunk } else { append(payload, &chunk) };
        }

        let trailers = body.trailers().await.map_err(from_h2)?.unwrap_or_default();
        let status = status_of(&trailers).ok_or_else(|| Failure::malformed("response has no grpc-status"))?;
        status?;
        if payload.len() < PREFIX_BYTES {
            return Err(Failure::malformed("successful response has no message"));
        }

        payload.advance(PREFIX_BYTES);
        Ok(payload)
    }

    /// Opens a bidirectional stream. The server may send nothing, not even its headers, before the
    /// first message.
    pub(crate) async fn open(&mut self) -> Result<(Outgoing, Incoming), Failure> {
        let (response, body) = self.start().await?;
        Ok((Outgoing { body }, Incoming { source: Source::Opening(response), unread: BytesMut::new() }))
    }

    /// Sends a single request, and returns the stream of its responses.
    pub(crate) async fn send(&mut self, message: &impl Message) -> Result<Incoming, Failure> {
        let (mut outgoing, incoming) = self.open().await?;
        let end_of_stream = true;
        outgoing.body.send_data(encode_frame(message), end_of_stream).map_err(from_h2)?;
        Ok(incoming)
    }

    /// Waits until the connection accepts another stream, and sends the request headers.
    async fn start(&mut self) -> Result<(ResponseFuture, SendStream<Bytes>), Failure> {
        poll_fn(|context| self.requests.poll_ready(context)).await.map_err(from_h2)?;
        let end_of_stream = false;
        self.requests.send_request(self.head.clone(), end_of_stream).map_err(from_h2)
    }
}

/// The sending half of a stream. Dropping it resets the stream.
pub(crate) struct Outgoing {
    body: SendStream<Bytes>,
}

impl Outgoing {
    /// Queues a message. The queue is unbounded, so callers must limit their messages in flight.
    pub(crate) fn send(&mut self, message: &impl Message) -> Result<(), Failure> {
        let end_of_stream = false;
        self.body.send_data(encode_frame(message), end_of_stream).map_err(from_h2)
    }
}

/// The receiving half of a stream.
pub(crate) struct Incoming {
    source: Source,
    unread: BytesMut,
}

enum Source {
    Opening(ResponseFuture),
    Open(RecvStream),
}

impl Incoming {
    /// Returns the next message, or `None` if the server ended the stream without an error.
    /// Cancel-safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(message) = take_message(&mut self.unread)? {
                return Ok(Some(message));
            }
            let Some(chunk) = self.next_chunk().await? else { return Ok(None) };
            self.unread.extend_from_slice(&chunk);
        }
    }

    /// Reads the stream to its end without keeping it.
    pub(crate) async fn discard(mut self) -> Result<(), Failure> {
        while self.next_chunk().await?.is_some() {}
        Ok(())
    }

    /// Returns the next chunk of the body, or `None` if the stream has ended without an error.
    async fn next_chunk(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            match &mut self.source {
                Source::Opening(response) => {
                    let (head, body) = response.await.map_err(from_h2)?.into_parts();
                    // A status in the headers means that no body follows.
                    if let Some(status) = status_of(&head.headers) {
                        return status.map(|()| None);
                    }
                    self.source = Source::Open(body);
                }
                Source::Open(body) => match body.data().await {
                    Some(chunk) => {
                        let chunk = chunk.map_err(from_h2)?;
                        body.flow_control().release_capacity(chunk.len()).map_err(from_h2)?;
                        return Ok(Some(chunk));
                    }
                    None => {
                        let trailers = body.trailers().await.map_err(from_h2)?.unwrap_or_default();
                        return status_of(&trailers).unwrap_or(Ok(())).map(|()| None);
                    }
                },
            }
        }
    }
}

/// Decodes a response. A response that cannot be decoded counts as a server error.
pub(crate) fn decode<M: Message + Default>(response: Bytes) -> Result<M, Failure> {
    M::decode(response).map_err(|error| Failure::malformed(format!("cannot decode the response: {error}")))
}

/// Appends `chunk` to `bytes`. Reuses the buffer if it is not shared, to avoid quadratic copying.
fn append(bytes: Bytes, chunk: &[u8]) -> Bytes {
    let mut buffer = BytesMut::from(bytes);
    buffer.extend_from_slice(chunk);
    buffer.freeze()
}

/// Encodes a message with the gRPC prefix: a compression flag of 0, and the length.
fn encode_frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(length).expect("flags bound requests far below 4 GiB"));
    message.encode(&mut buffer).expect("the buffer has enough capacity");
    buffer.freeze()
}

/// Removes the first message from `unread`. Returns `None` if the message is still incomplete.
fn take_message(unread: &mut BytesMut) -> Result<Option<Bytes>, Failure> {
    let Some(mut prefix) = unread.get(..PREFIX_BYTES) else { return Ok(None) };
    let compression_flag = prefix.get_u8();
    let length = prefix.get_u32() as usize;

    if compression_flag != 0 || length > MESSAGE_BYTES_MAX {
        return Err(Failure::malformed(format!(
            "invalid gRPC frame: compression flag {compression_flag}, length {length}"
        )));
    }
    if unread.len() < PREFIX_BYTES + length {
        return Ok(None);
    }

    unread.advance(PREFIX_BYTES);
    Ok(Some(unread.split_to(length).freeze()))
}

/// Returns the result that `grpc-status` reports, or `None` if that header is missing.
fn status_of(headers: &HeaderMap) -> Option<Result<(), Failure>> {
    let code = headers.get("grpc-status")?;
    if code == "0" {
        return Some(Ok(()));
    }
    let message = headers.get("grpc-message").and_then(|value| value.to_str().ok()).unwrap_or_default();
    Some(Err(Failure::status(code.to_str().unwrap_or_default(), message)))
}

fn from_h2(error: h2::Error) -> Failure {
    if error.is_reset() {
        Failure::reset(error.to_string())
    } else {
        Failure::disconnected(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn endpoint_requires_host_and_port() {
        for text in ["127.0.0.1:2379", "http://127.0.0.1:2379", "http://127.0.0.1:2379/"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), "127.0.0.1:2379");
        }
        assert_eq!("http://[::1]:2379".parse::<Endpoint>().unwrap().to_string(), "[::1]:2379");
        assert!("https://127.0.0.1:2379".parse::<Endpoint>().unwrap().is_tls);

        for text in ["127.0.0.1", "", "a b:1"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text}");
        }
    }

    #[test]
    fn messages_are_reassembled_at_any_chunk_boundary() {
        let mut wire = Vec::new();
        for text in ["", "one", "second"] {
            wire.extend_from_slice(&[0, 0, 0, 0, u8::try_from(text.len()).unwrap()]);
            wire.extend_from_slice(text.as_bytes());
        }

        for cut in 0..=wire.len() {
            let mut unread = BytesMut::new();
            let mut messages = Vec::new();
            for chunk in [&wire[..cut], &wire[cut..]] {
                unread.extend_from_slice(chunk);
                while let Some(message) = take_message(&mut unread).unwrap() {
                    messages.push(message);
                }
            }
            assert_eq!(messages, ["", "one", "second"], "cut at {cut}");
        }
    }

    #[test]
    fn compressed_or_oversized_frames_are_rejected() {
        assert!(take_message(&mut BytesMut::from(&[1, 0, 0, 0, 0][..])).is_err());
        assert!(take_message(&mut BytesMut::from(&[0, 255, 0, 0, 0][..])).is_err());
    }
}
