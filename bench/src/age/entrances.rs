//! One round of each activity that does not use gRPC. Every request has a socket of its own.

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
    let granted = request(client, "POST /v1/locks/acquire", &acquire.to_string()).await?;

    let token = &granted["grants"][0]["token"];
    let release = json!({ "name": name, "token": token, "session_id": session, "owner_id": "owner" });
    let released = request(client, "POST /v1/locks/release", &release.to_string()).await?;
    ensure(released["outcome"] == "RELEASED", &released)
}

/// Writes a key, waits for its change, and deletes it or lets it expire. Also abandons a wait.
pub(super) async fn v2(client: &Client) -> Result<(), Failure> {
    let path = format!("/v2/keys/age/{}", client.name());
    let _abandoned = send(&client.target.endpoint, &format!("GET {path}-absent?wait=true"), "").await?;
    let form = format!("value=x&ttl={TTL_S}");
    let written = request(client, &format!("PUT {path}"), &form).await?;

    let index = &written["node"]["modifiedIndex"];
    let event = request(client, &format!("GET {path}?wait=true&waitIndex={index}"), "").await?;
    ensure(event["action"] == "set", &event)?;

    request(client, "POST /v2/keys/age/queue", &form).await?;
    request(client, "GET /v2/keys/age?recursive=true", "").await?;
    if !client.crashes() {
        request(client, &format!("DELETE {path}"), "").await?;
    }
    Ok(())
}

pub(super) async fn metrics(client: &Client) -> Result<(), Failure> {
    let text = metrics_page(&client.target.endpoint).await?;
    ensure(text.contains("tenure_leases"), &text)
}

pub(super) async fn metrics_page(endpoint: &Endpoint) -> Result<String, Failure> {
    read_body(send(endpoint, "GET /metrics", "").await?).await
}

/// Creates a watcher over a WebSocket, and disconnects without closing it.
pub(super) async fn websocket(client: &Client) -> Result<(), Failure> {
    const CREATE: &[u8] = br#"{"create_request":{"key":"YWdl"}}"#;
    /// A final text frame with a mask of zeros.
    const FRAME_HEADER: &[u8] = &[0x81, 0x80 | CREATE.len() as u8, 0, 0, 0, 0];

    let host = client.target.endpoint.to_string();
    let upgrade = format!(
        "GET /v3/watch HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    let mut socket = TcpStream::connect(host).await?;
    socket.write_all(upgrade.as_bytes()).await?;
    let head = read_until(&mut socket, "\r\n\r\n").await?;
    ensure(head.starts_with("HTTP/1.1 101"), &head)?;

    socket.write_all(&[FRAME_HEADER, CREATE].concat()).await?;
    read_until(&mut socket, r#""created":true"#).await.map(drop)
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

async fn request(client: &Client, method_and_path: &str, body: &str) -> Result<Value, Failure> {
    let text = read_body(send(&client.target.endpoint, method_and_path, body).await?).await?;
    serde_json::from_str(&text).map_err(|error| Failure::malformed(format!("{method_and_path}: {error}")))
}

/// Sends a request. With HTTP/1.0, the response has no chunks and ends with the connection.
async fn send(endpoint: &Endpoint, method_and_path: &str, body: &str) -> Result<TcpStream, Failure> {
    let host = endpoint.to_string();
    let format = if body.starts_with('{') { "json" } else { "x-www-form-urlencoded" };
    let request = format!(
        "{method_and_path} HTTP/1.0\r\nHost: {host}\r\nContent-Type: application/{format}\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );

    let mut socket = TcpStream::connect(host).await?;
    socket.write_all(request.as_bytes()).await?;
    Ok(socket)
}

/// Returns the body of a response, which must have a status of 2xx.
async fn read_body(mut socket: TcpStream) -> Result<String, Failure> {
    let mut response = String::new();
    socket.read_to_string(&mut response).await?;

    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
    let status = head.split(' ').nth(1).unwrap_or_default();
    ensure(status.starts_with('2'), &(status, body))?;
    Ok(body.to_owned())
}

async fn read_until(socket: &mut TcpStream, expected: &str) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    loop {
        let count = socket.read_buf(&mut bytes).await?;
        let text = String::from_utf8_lossy(&bytes);
        if text.contains(expected) {
            return Ok(text.into_owned());
        }
        ensure(count > 0, &text)?;
    }
}
