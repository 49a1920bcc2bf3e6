//! RPCs over a WebSocket, for web pages and for clients without gRPC that send further requests
//! while they receive responses. As with etcd's gateway, each message of the client is a request,
//! and each response of the stream is a text message. If the call takes a single request, it uses
//! the client's first message.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::{FutureExt, Sink, SinkExt, StreamExt, stream};
use http_body::Body as _;
use http_body_util::{BodyExt, StreamBody};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::sync::{Notify, mpsc};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::server::create_response;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_util::io::InspectReader;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, HeaderValue, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Request, Response, StatusCode};

use super::{Shared, call, errors, text_response};
use crate::budget::{Charge, Client};
use crate::methods;
use crate::transport::{self, Paced};

/// Buffer size per socket and direction, in bytes. Most sockets carry few and short messages.
const BUFFER_BYTES: usize = 4 << 10;
/// Size of a client's control frame without its payload, in bytes.
const CONTROL_HEAD_BYTES: usize = 6;
/// Scheme of a token in the list of WebSocket protocols: `Bearer, TOKEN`. Like etcd, the gateway
/// accepts the token there, because pages cannot set headers of a WebSocket.
const BEARER: &str = "Bearer";

/// Returns whether the client requests an upgrade to a WebSocket.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.get(UPGRADE).is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Builds the WebSocket handshake response, and spawns a task that serves the RPC over the socket.
pub fn accept(shared: &Arc<Shared>, mut request: Request<Body>) -> Response<Body> {
    let upgrade = hyper::upgrade::on(&mut request);
    let (mut head, _) = request.into_parts();
    let response = match create_response(&Request::from_parts(head.clone(), ())) {
        Ok(response) => response,
        Err(error) => {
            return text_response(StatusCode::BAD_REQUEST, format!("invalid WebSocket handshake: {error}\n"));
        }
    };

    let mut response = response.map(|()| Body::empty());
    // Browsers send the token as a subprotocol, and require the server to select one.
    if let Some(token) = parse_protocol_token(&head.headers) {
        head.headers.insert(AUTHORIZATION, token);
        response.headers_mut().insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(BEARER));
    }

    let client = Client::current();
    let socket = Box::pin(serve_socket(shared.clone(), head, upgrade));
    tokio::spawn(transport::run_client(client.address(), client.request_budget().cloned(), socket));
    response
}

/// Converts the protocol list `Bearer, TOKEN` to the value of an `Authorization` header.
fn parse_protocol_token(headers: &HeaderMap) -> Option<HeaderValue> {
    let (scheme, token) = headers.get(SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?.split_once(',')?;
    if !scheme.trim().eq_ignore_ascii_case(BEARER) {
        return None;
    }
    HeaderValue::try_from(format!("{BEARER} {}", token.trim())).ok()
}

/// Relays messages between a WebSocket and an RPC, until the RPC ends or the client disconnects.
async fn serve_socket(shared: Arc<Shared>, head: Parts, upgrade: OnUpgrade) {
    // An error means that the client disconnected before the response was sent.
    let Ok(connection) = upgrade.await else { return };
    let Some(route) = shared.route(head.uri.path()).await else { return };

    // The library buffers a message until it is complete, so charge the bytes as it reads them.
    let (message_bytes, exhausted) = (AtomicUsize::new(0), Notify::new());
    let mut charge = Some(Charge::new(methods::Method::at(head.uri.path())));
    let connection = InspectReader::new(TokioIo::new(connection), |bytes| {
        let length = message_bytes.fetch_add(bytes.len(), Ordering::Relaxed) + bytes.len();
        if charge.take_if(|charge| charge.raise(length).is_err()).is_some() {
            exhausted.notify_one();
        }
    });

    let config = WebSocketConfig::default()
        .read_buffer_size(BUFFER_BYTES)
        .write_buffer_size(BUFFER_BYTES)
        .max_message_size(Some(shared.body_bytes_max))
        .max_frame_size(Some(shared.body_bytes_max));
    let socket = WebSocketStream::from_raw_socket(Paced::new(connection), Role::Server, Some(config)).await;
    let (mut sink, mut messages) = socket.split();
    let (request_sender, request_receiver) = mpsc::channel::<Bytes>(1);

    // Keep reading after the last request, to answer pings and detect a disconnect.
    let receive_requests = async {
        let mut open_sender = Some(request_sender);
        while let Some(Ok(message)) = messages.next().await {
            if !matches!(message, Message::Text(_) | Message::Binary(_)) {
                // A ping may come between the fragments of a message.
                let rest =
                    message_bytes.load(Ordering::Relaxed).saturating_sub(CONTROL_HEAD_BYTES + message.len());
                message_bytes.store(rest, Ordering::Relaxed);
                continue;
            }

            message_bytes.store(0, Ordering::Relaxed);
            if let Some(sender) = &open_sender {
                // Sending fails if the RPC has stopped reading requests. The RPC's response reports
                // why.
                let _ = sender.send(message.into_data()).await;
            }
            if !route.client_streaming {
                // Dropping the sender ends the request body after its only message.
                open_sender = None;
            }
        }
    };

    let send_responses = async {
        let frames = stream::unfold(request_receiver, |mut receiver| async move {
            let chunk = receiver.recv().await?;
            Some((Ok::<_, Status>(http_body::Frame::data(chunk)), receiver))
        });
        let request = Request::from_parts(head, Body::new(StreamBody::new(Box::pin(frames))));
        let response = call::call(
            route,
            None,
            |request| shared.api.clone().serve(request),
            request,
            shared.body_bytes_max,
        )
        .await;
        let body = match response.extensions().get::<Status>() {
            Some(status) => Body::new(errors::socket_message(status)),
            None => response.into_body(),
        };

        // After an error the socket is dropped without a closing handshake.
        let sent = send_lines(body, &mut sink).await;
        if sent.is_some() {
            let _ = sink.close().await;
        }
    };

    tokio::select! {
        () = receive_requests => {}
        () = send_responses => {}
        () = exhausted.notified() => {
            let reason = "the request memory budget is exhausted; retry, or raise --request-budget-bytes";
            let close = CloseFrame { code: CloseCode::Again, reason: reason.into() };
            // One attempt, because the memory must be freed even if the client does not read.
            let _ = sink.send(Message::Close(Some(close))).now_or_never();
        }
    }
}

/// Sends each line of `body` as a WebSocket text message. A line that spans several chunks is sent
/// as a fragmented message. Returns `None` if reading the body or writing to the socket fails.
async fn send_lines(body: Body, socket: &mut (impl Sink<Message> + Unpin)) -> Option<()> {
    let fragment = |text, kind, is_final| Message::Frame(Frame::message(text, OpCode::Data(kind), is_final));
    let mut body = Paced::new(body);
    let mut kind = Data::Text;

    while let Some(chunk) = body.frame().await {
        let Ok(text) = chunk.ok()?.into_data() else { continue };
        let line = text.strip_suffix(b"\n");
        let is_final = line.is_some() || body.is_end_stream();

        let payload = text.slice_ref(line.unwrap_or(&text));
        socket.send(fragment(payload, kind, is_final)).await.ok()?;
        kind = if is_final { Data::Text } else { Data::Continue };
    }

    // The body ended without a newline, so complete the fragmented message.
    if kind == Data::Continue {
        let is_final = true;
        socket.send(fragment(Bytes::new(), kind, is_final)).await.ok()?;
    }
    Some(())
}
