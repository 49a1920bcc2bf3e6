//! Tests etcd's v2 API.

mod cluster;
mod oracle;
mod protection;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use tenure_harness::Server;
use tenure_harness::http::{Request, Response};

const ENABLE: &str = "--enable-v2=true";
const TIMEOUT: Duration = Duration::from_mins(1);

#[derive(Clone, Copy)]
struct Client {
    port: u16,
    headers: &'static str,
}

impl Client {
    fn of(server: &Server) -> Client {
        Client { port: server.launch.client_port, headers: "" }
    }

    fn send(self, method: &str, path: &str, body: &str) -> Response {
        let headers = &format!("Content-Type: application/x-www-form-urlencoded\r\n{}", self.headers);
        Request { method, path, host: "localhost", headers, body }.send(self.port)
    }

    /// Sends `METHOD /key?query [form]` to `/v2/keys`.
    fn request(self, line: &str) -> Response {
        let words: Vec<&str> = line.split(' ').collect();
        self.send(words[0], &format!("/v2/keys{}", words[1]), words.get(2).unwrap_or(&""))
    }

    #[track_caller]
    fn ok(self, line: &str) -> Value {
        let response = self.request(line);
        assert!(response.status < 300, "{response:?}");
        json(&response)
    }

    /// Returns the `errorCode`, or 0 after a success.
    fn code(self, line: &str) -> u64 {
        json(&self.request(line))["errorCode"].as_u64().unwrap_or(0)
    }

    #[track_caller]
    fn v3(self, path: &str, request: &Value) -> Value {
        let response = self.send("POST", &format!("/v3/{path}"), &request.to_string());
        assert_eq!(response.status, 200, "{response:?}");
        json(&response)
    }

    /// Starts a stream for `/key?query`, and returns once it is established.
    fn stream(self, target: &str) -> impl Iterator<Item = Value> + use<> {
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let head = format!("GET /v2/keys{target}&wait=true&stream=true HTTP/1.0\r\nHost: localhost\r\n");
        socket.write_all(format!("{head}{}\r\n", self.headers).as_bytes()).unwrap();

        let mut lines = BufReader::new(socket).lines().map(Result::unwrap);
        assert!(lines.next().unwrap().ends_with("200 OK"));
        lines.find(String::is_empty).unwrap();
        lines.map(|line| serde_json::from_str(&line).unwrap())
    }
}

fn json(response: &Response) -> Value {
    serde_json::from_str(&response.body).unwrap_or_else(|_| panic!("{response:?}"))
}
