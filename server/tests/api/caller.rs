//! Calls a server's JSON routes, anonymously or as a user.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_harness::http::Request;
use tenure_harness::{Server, eventually, get};
use tenure_state::level::LATEST;

pub const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Caller {
    port: u16,
    headers: String,
}

impl Caller {
    /// Waits until the server has all features, and returns an anonymous caller.
    pub fn anonymous(server: &Server) -> Caller {
        let port = server.launch.client_port;
        let gauge = format!("\ntenure_feature_level {LATEST}\n");
        eventually("the latest feature level", TIMEOUT, || {
            get(port, "/metrics").1.contains(&gauge).then_some(())
        });
        Caller { port, headers: String::new() }
    }

    /// Authenticates as a user whose password is its name.
    pub fn login(&self, name: &str) -> Caller {
        let login = self.call("/v3/auth/authenticate", &json!({"name": name, "password": name}));
        Caller {
            port: self.port,
            headers: format!("Authorization: {}\r\n", login["token"].as_str().unwrap()),
        }
    }

    /// Returns the HTTP status and the first message of the response.
    pub fn send(&self, path: &str, message: &Value) -> (u16, Value) {
        let body = message.to_string();
        let response = Request { headers: &self.headers, ..Request::post(path, &body) }.send(self.port);
        let first = serde_json::Deserializer::from_str(&response.body).into_iter().next();
        (response.status, first.unwrap().unwrap())
    }

    #[track_caller]
    pub fn call(&self, path: &str, message: &Value) -> Value {
        let (status, response) = self.send(path, message);
        assert_eq!(status, 200, "{path} {message}: {response}");
        response
    }

    #[track_caller]
    pub fn assert_status(&self, expected: u16, path: &str, message: &Value) {
        let (status, response) = self.send(path, message);
        assert_eq!(status, expected, "{path} {message}: {response}");
    }

    pub fn open_session(&self) -> Value {
        self.call("/v1/sessions/open", &json!({"ttl": 600}))["session"]["id"].take()
    }

    /// Returns the number of keys with a prefix that ends in `/`.
    pub fn count(&self, prefix: &str) -> u64 {
        let end = format!("{}0", prefix.strip_suffix('/').unwrap());
        let range = json!({"key": base64(prefix), "range_end": base64(&end), "count_only": true});
        self.call("/v3/kv/range", &range)["count"].as_str().map_or(0, |count| count.parse().unwrap())
    }
}

pub fn base64(text: &str) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, text)
}

/// Builds a request that acquires `locks` or stays in their queues. Each `slot` has an owner and an
/// acquisition id of its own; slot 0 is untracked.
pub fn acquire(locks: &Value, session: &Value, slot: i64) -> Value {
    json!({
        "locks": locks, "session_id": session, "owner_id": format!("owner-{slot}"),
        "acquisition_id": acquisition_id(slot), "wait_ms": 1, "keep_place": true,
    })
}

pub fn acquisition_id(slot: i64) -> String {
    (if slot == 0 { 0 } else { slot << 40 | 1 }).to_string()
}
