//! A minimal HTTP/1.1 client for servers on loopback. It sends requests exactly as a test describes
//! them, one per connection, and can return the start of a response that never ends.

use std::fmt;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const READ_TIMEOUT: Duration = Duration::from_mins(1);
const CLOSED_EARLY: &str = "the server closed the connection without a response";

/// A request. `Display` gives its wire format, for tests that bring their own connection.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    pub method: &'a str,
    pub path: &'a str,
    pub host: &'a str,
    /// Additional header lines, each ending with CRLF.
    pub headers: &'a str,
    pub body: &'a str,
}

/// A response, or the part of it that has arrived.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// Status line and headers.
    pub head: String,
    /// Body without the framing of chunked transfer encoding.
    pub body: String,
}

/// Sends a GET request, and returns the head and the body of the response.
pub fn get(port: u16, path: &str) -> (String, String) {
    let response = Request::get(path).send(port);
    (response.head, response.body)
}

/// Sends a POST request, and returns the head and the body of the response.
pub fn post(port: u16, path: &str, body: &str) -> (String, String) {
    let response = Request::post(path, body).send(port);
    (response.head, response.body)
}

/// Sends `request` unchanged, and reads until the server closes the connection.
pub fn send_raw(port: u16, request: &str) -> Response {
    let mut connection = connect(port, READ_TIMEOUT);
    connection.write_all(request.as_bytes()).unwrap();

    let mut received = Vec::new();
    connection.read_to_end(&mut received).unwrap();
    Response::parse(&received).expect(CLOSED_EARLY)
}

impl<'a> Request<'a> {
    pub fn get(path: &'a str) -> Request<'a> {
        Request { method: "GET", path, host: "here", headers: "", body: "" }
    }

    pub fn post(path: &'a str, body: &'a str) -> Request<'a> {
        Request { method: "POST", body, ..Request::get(path) }
    }

    /// Returns the complete response. Panics if the connection fails.
    pub fn send(self, port: u16) -> Response {
        send_raw(port, &self.to_string())
    }

    /// Reads until `is_enough` accepts the partial response, the connection ends, or nothing arrives
    /// for `timeout`. Returns `None` if reading fails or times out before the end of the head.
    pub fn send_until(
        self,
        port: u16,
        timeout: Duration,
        is_enough: impl Fn(&Response) -> bool,
    ) -> Option<Response> {
        let mut connection = connect(port, timeout);
        // A server that refuses a body may close the connection before the body is sent.
        let _ = connection.write_all(self.to_string().as_bytes());

        let mut received = Vec::new();
        let mut buffer = [0; 16 << 10];
        while let Ok(count) = connection.read(&mut buffer) {
            if count == 0 {
                return Some(Response::parse(&received).expect(CLOSED_EARLY));
            }
            received.extend_from_slice(&buffer[..count]);
            if Response::parse(&received).is_some_and(|response| is_enough(&response)) {
                break;
            }
        }
        Response::parse(&received)
    }
}

impl fmt::Display for Request<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Request { method, path, host, headers, body } = self;
        write!(out, "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n")?;
        write!(out, "Content-Length: {}\r\n{headers}\r\n{body}", body.len())
    }
}

impl Response {
    /// Returns the value of the first header with this name.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// Returns `None` if the head is incomplete.
    fn parse(received: &[u8]) -> Option<Response> {
        let end = received.windows(4).position(|bytes| bytes == b"\r\n\r\n")?;
        let head = String::from_utf8_lossy(&received[..end]).into_owned();
        let status = head.split(' ').nth(1)?.parse().ok()?;

        let body = &received[end + 4..];
        let is_chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
        let body = if is_chunked { &join_chunks(body) } else { body };
        Some(Response { status, head, body: String::from_utf8_lossy(body).into_owned() })
    }
}

fn connect(port: u16, read_timeout: Duration) -> TcpStream {
    let connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
    connection.set_read_timeout(Some(read_timeout)).unwrap();
    connection
}

/// Returns the contents of all complete chunks.
fn join_chunks(mut body: &[u8]) -> Vec<u8> {
    let mut joined = Vec::new();
    while let Some(end) = body.windows(2).position(|bytes| bytes == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&body[..end]).unwrap(), 16).unwrap();
        let Some(chunk @ [_, ..]) = body.get(end + 2..end + 2 + size) else { break };
        joined.extend_from_slice(chunk);
        body = body.get(end + 2 + size + 2..).unwrap_or_default();
    }
    joined
}
