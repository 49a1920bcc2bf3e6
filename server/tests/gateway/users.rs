//! Replays a recording of etcd's users, roles and permissions. A request in it names its caller in
//! brackets: a user who logged in before, or a header. Where a newer etcd answers differently, the
//! newer answer counts, because it has closed holes since.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tenure_harness::{Launch, Server};

use crate::transcript::{self, Exchange};
use crate::{alike, differences, http};

/// Tokens by user, from their last login.
type Tokens = BTreeMap<String, String>;

#[test]
fn users_and_roles_are_as_etcds() {
    let reasons = differences(include_str!("differences-users.md"));
    let home = tempfile::tempdir().unwrap();
    let mut launch = Launch::alone(Launch::program_under_test(), home.path());
    launch.name = "f1".to_owned();
    launch.extra.push("--bcrypt-cost=4".to_owned());
    let server = Server::start_as(launch, home);
    let mut exchanges = transcript::read(&without_comments(include_str!("users-3.5.30.txt")));
    for newer in transcript::read(&without_comments(include_str!("users-3.7.4.txt"))) {
        let title = newer.title();
        let earlier = exchanges.iter_mut().rev().find(|exchange| exchange.title() == title);
        *earlier.expect("the newer recording repeats requests") = newer;
    }
    assert!(exchanges.len() > 250, "the transcript is whole");
    let mut tokens = Tokens::new();
    let mut wrong = Vec::new();
    let mut differ = Vec::new();
    for exchange in exchanges.iter().filter(|exchange| exchange.status != 0) {
        let (request, user) = asked(exchange, &tokens);
        let differs = reasons.contains_key(&exchange.title());
        let patience = if differs { Duration::from_secs(1) } else { http::PATIENCE };
        let told = http::ask_briefly(server.launch.client_port, &request, exchange.lines.len(), patience);
        if let Some(token) = token(&told) {
            tokens.insert(user, token);
        }
        if alike::alike(&comparable(exchange), &comparable(&told)) {
            continue;
        }
        if differs {
            differ.push(exchange.title());
        } else {
            wrong.push(format!(
                "{}\n  etcd: {:?} {}\n  here: {:?} {}",
                exchange.title(),
                exchange.lines,
                exchange.status,
                told.lines,
                told.status
            ));
        }
    }
    assert!(wrong.is_empty(), "{} answers differ:\n{}", wrong.len(), wrong.join("\n"));
    let stale: Vec<_> = reasons.keys().filter(|title| !differ.contains(title)).collect();
    assert!(stale.is_empty(), "these are no differences any more: {stale:?}");
}

fn without_comments(text: &str) -> String {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with("# "));
    lines.map(|line| format!("{line}\n")).collect()
}

/// Returns the request with the caller's header, and the user that it logs in.
fn asked(exchange: &Exchange, tokens: &Tokens) -> (Exchange, String) {
    let (body, caller) = match exchange.body.rsplit_once("  [") {
        Some((body, caller)) => (body, caller.trim_end_matches(']')),
        None => (&*exchange.body, ""),
    };
    let known = |user: &str| tokens.get(user).cloned().unwrap_or_else(|| panic!("{user} has logged in"));
    let header = match caller.split_once(": ") {
        Some((name, value)) => match value.split_once("<token of ") {
            Some((scheme, user)) => format!("{name}: {scheme}{}\r\n", known(user.trim_end_matches('>'))),
            None => format!("{caller}\r\n"),
        },
        None if caller.is_empty() => String::new(),
        None => format!("Authorization: {}\r\n", known(caller)),
    };
    let user = serde_json::from_str::<Value>(body).ok();
    let user = user.and_then(|body| Some(body.get("name")?.as_str()?.to_owned())).unwrap_or_default();
    (Exchange { body: body.to_owned(), headers: header, ..exchange.clone() }, user)
}

fn token(answer: &Exchange) -> Option<String> {
    let answer: Value = serde_json::from_str(answer.lines.first()?).ok()?;
    Some(answer.get("token")?.as_str()?.to_owned())
}

/// Replaces what depends on the moment: tokens, remaining times and the keys of leases.
fn comparable(exchange: &Exchange) -> Exchange {
    let line = |line: &String| {
        let Ok(mut value) = serde_json::from_str::<Value>(line) else { return line.clone() };
        if let Some(fields) = value.as_object_mut() {
            // Only versions up to 3.5.1 repeat the message here.
            fields.retain(|name, value| name != "error" || !value.is_string());
            if let Some(Value::Object(error)) = fields.get_mut("error") {
                error.retain(|name, _| name == "code" || name == "message");
            }
            for (name, when) in [("token", "token"), ("TTL", "grantedTTL"), ("key", "key")] {
                if fields.contains_key(when) {
                    fields.insert(name.to_owned(), "ANY".into());
                }
            }
        }
        value.to_string()
    };
    Exchange { lines: exchange.lines.iter().map(line).collect(), ..exchange.clone() }
}
