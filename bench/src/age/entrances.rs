//! One round of each activity that does not use gRPC. Every request has a socket of its own.

use futures::{SinkExt, TryStreamExt};
use http::header::{CONTENT_TYPE, HOST};
use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::client::{Client, TTL_S, ensure};
use super::{etcd, recipes};
use crate::failure::Failure;
use crate::grpc::Endpoint;

/// Acquires and releases a lock through the JSON gateway.
pub(super) async fn json(client: &Client) -> Result<(), Failure> {
    let name = client.name();
    let session = etcd::grant(client).await?.to_string();
    let acquire = json!({ "locks": [{ "name": name }], "session_id": session, "owner_id": "owner" });
    let granted = request(client, "POST", "/v1/locks/acquire", &acquire.to_string()).await?;

    let token = &granted["grants"][0]["token"];
    let release = json!({ "name": name, "token": token, "session_id": session, "owner_id": "owner" });
    let released = request(client, "POST", "/v1/locks/release", &release.to_string()).await?;
    ensure(released["outcome"] == "RELEASED", &released)
}

/// Writes a key, waits for its change, and deletes it or lets it expire. Also abandons a wait.
pub(super) async fn v2(client: &Client) -> Result<(), Failure> {
    let path = format!("/v2/keys/age/{}", client.name());
    let _abandoned = send(&client.target.endpoint, "GET", &format!("{path}-absent?wait=true"), "").await?;
    let form = format!("value=x&ttl={TTL_S}");
    let written = request(client, "PUT", &path, &form).await?;

    let index = &written["node"]["modifiedIndex"];
    let event = request(client, "GET", &format!("{path}?wait=true&waitIndex={index}"), "").await?;
    ensure(event["action"] == "set", &event)?;

    request(client, "POST", "/v2/keys/age/queue", &form).await?;
    request(client, "GET", "/v2/keys/age?recursive=true", "").await?;
    if !client.crashes() {
        request(client, "DELETE", &path, "").await?;
    }
    Ok(())
}

pub(super) async fn metrics(client: &Client) -> Result<(), Failure> {
    let text = metrics_page(&client.target.endpoint).await?;
    ensure(text.contains("tenure_leases"), &text)
}

pub(super) async fn metrics_page(endpoint: &Endpoint) -> Result<String, Failure> {
    read_body(send(endpoint, "GET", "/metrics", "").await?).await
}

/// Creates a watcher over a WebSocket, and disconnects without closing it.
pub(super) async fn websocket(client: &Client) -> Result<(), Failure> {
    let host = client.target.endpoint.to_string();
    let socket = TcpStream::connect(&host).await?;
    let (mut websocket, _) =
        tokio_tungstenite::client_async(format!("ws://{host}/v3/watch"), socket).await.map_err(broken)?;

    websocket.send(r#"{"create_request":{"key":"YWdl"}}"#.into()).await.map_err(broken)?;
    let response = websocket.try_next().await.map_err(broken)?;
    ensure(
        response.as_ref().is_some_and(|message| message.to_string().contains(r#""created":true"#)),
        &response,
    )
}

/// Registers an instance, and resolves its service over UDP or TCP.
pub(super) async fn dns(client: &Client) -> Result<(), Failure> {
    recipes::register(client).await?;

    // The header announces one question, which has the type A and the class IN.
    let mut query = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [client.name().as_str(), "service", "tenure", ""] {
        query.push(label.len() as u8);
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);

    let mut header = [0; 12];
    if client.round.is_multiple_of(3) {
        let mut socket = TcpStream::connect(&client.target.dns).await?;
        socket.write_all(&[&(query.len() as u16).to_be_bytes()[..], &query].concat()).await?;
        let _length = socket.read_u16().await?;
        socket.read_exact(&mut header).await?;
    } else {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        socket.connect(&client.target.dns).await?;
        socket.send(&query).await?;
        socket.recv(&mut header).await?;
    }

    let answers = u16::from_be_bytes([header[6], header[7]]);
    ensure(answers > 0, &header)?;
    recipes::deregister(client).await
}

async fn request(client: &Client, method: &str, path: &str, body: &str) -> Result<Value, Failure> {
    let text = read_body(send(&client.target.endpoint, method, path, body).await?).await?;
    serde_json::from_str(&text).map_err(|error| Failure::malformed(format!("{method} {path}: {error}")))
}

/// Sends a request, and returns its pending response. Dropping that closes the connection.
async fn send(
    endpoint: &Endpoint,
    method: &str,
    path: &str,
    body: &str,
) -> Result<impl Future<Output = hyper::Result<Response<Incoming>>> + use<>, Failure> {
    let host = endpoint.to_string();
    let socket = TokioIo::new(TcpStream::connect(&host).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await.map_err(broken)?;
    tokio::spawn(connection);

    let format = if body.starts_with('{') { "application/json" } else { "application/x-www-form-urlencoded" };
    let request = Request::builder().method(method).uri(path).header(HOST, host).header(CONTENT_TYPE, format);
    let request = request.body(body.to_owned()).map_err(broken)?;
    Ok(sender.send_request(request))
}

/// Returns the body of a response, which must have a status of 2xx.
async fn read_body(
    response: impl Future<Output = hyper::Result<Response<Incoming>>>,
) -> Result<String, Failure> {
    let (head, body) = response.await.map_err(broken)?.into_parts();
    let text = String::from_utf8_lossy(&body.collect().await.map_err(broken)?.to_bytes()).into_owned();
    ensure(head.status.is_success(), &(head.status, &text))?;
    Ok(text)
}

fn broken(error: impl std::error::Error) -> Failure {
    Failure::disconnected(error.to_string())
}
