//! Reads recorded requests and responses. Each starts with a line for the request. The lines of the
//! response follow, and the last one ends with the status.

/// A request and its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub method: String,
    pub path: String,
    pub body: String,
    /// Further headers to send, each with its line ending.
    pub headers: String,
    pub lines: Vec<String>,
    /// HTTP status, or 0 if there was no response.
    pub status: u16,
}

const STATUS: &str = "  -> HTTP ";

impl Exchange {
    pub fn post(path: &str, body: &str) -> Exchange {
        let method = "POST".to_owned();
        let path = path.to_owned();
        let body = body.to_owned();
        Exchange { method, path, body, headers: String::new(), lines: Vec::new(), status: 0 }
    }

    pub fn get(path: &str) -> Exchange {
        Exchange { method: "GET".into(), ..Exchange::post(path, "") }
    }

    pub fn title(&self) -> String {
        format!("{} {} {}", self.method, self.path, self.body).trim_end().to_owned()
    }

    /// Returns the request with the recorded peer port replaced by that of the local member.
    pub fn with_peer_port(&self, peer_port: u16) -> Exchange {
        let body = self.body.replace("127.0.0.1:32380", &format!("127.0.0.1:{peer_port}"));
        Exchange { body, ..self.clone() }
    }
}

/// Removes the requests that need users and roles, from enabling authentication to disabling it.
pub fn without_users(exchanges: Vec<Exchange>) -> Vec<Exchange> {
    let enables_auth = |exchange: &Exchange| exchange.path == "/v3/auth/enable";
    let first = exchanges.iter().position(enables_auth).unwrap();
    let last = exchanges.iter().rposition(|exchange| exchange.path == "/v3/auth/disable").unwrap();
    [&exchanges[..first], &exchanges[last + 1..]].concat()
}

pub fn parse(text: &str) -> Vec<Exchange> {
    let mut exchanges: Vec<Exchange> = Vec::new();
    let mut ended = true;
    for line in text.lines() {
        if ended {
            let mut words = line.splitn(3, ' ');
            let mut next_word = || words.next().unwrap_or_default().to_owned();
            let method = next_word();
            let path = next_word();
            let body = next_word();
            exchanges.push(Exchange { method, path, ..Exchange::post("", &body) });
            ended = false;
            continue;
        }

        let exchange = exchanges.last_mut().unwrap();
        let content = match line.split_once(STATUS) {
            Some((content, status)) => {
                exchange.status = status.split(' ').next().unwrap().parse().unwrap();
                ended = true;
                content
            }
            None => line,
        };
        if !content.trim().is_empty() {
            exchange.lines.push(content.trim().to_owned());
        }
    }
    exchanges
}
