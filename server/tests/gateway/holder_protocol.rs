//! Runs the example exchange of the holder protocol's page.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tenure_harness::Server;
use tenure_harness::http::Request;

const PAGE: &str = include_str!("../../../docs/internals/holder-protocol.md");
const TIMEOUT: Duration = Duration::from_mins(1);

/// The values of the example's `$NAME`s.
type Variables = BTreeMap<String, String>;

/// Splits a request or response into its path or status, its body, and its header lines.
fn parse(message: &str) -> (&str, String, Vec<&str>) {
    let (first_word, rest) = message.split_once(' ').unwrap();
    let (headers, body): (Vec<_>, Vec<_>) = rest.split('\t').partition(|line| line.starts_with("Tenure-"));
    (first_word, body.concat(), headers)
}

/// Returns whether `actual` has all fields of `expected`. A variable is set where it first occurs.
fn matches(expected: &Value, actual: &Value, variables: &mut Variables) -> bool {
    match (expected, actual) {
        (Value::Object(fields), Value::Object(_)) => {
            fields.iter().all(|(name, field)| matches(field, &actual[name], variables))
        }
        (Value::Array(expected), Value::Array(actual)) => {
            expected.len() == actual.len()
                && expected.iter().zip(actual).all(|(expected, actual)| matches(expected, actual, variables))
        }
        (Value::String(name), Value::String(value)) if name.starts_with('$') => {
            variables.entry(name.clone()).or_insert_with(|| value.clone()) == value
        }
        _ => expected == actual,
    }
}

/// Returns the variables after the first line of `body` that matches.
fn match_line(expected: &Value, body: &str, variables: &Variables) -> Option<Variables> {
    body.lines().filter_map(|line| serde_json::from_str(line).ok()).find_map(|actual| {
        let mut variables = variables.clone();
        matches(expected, &actual, &mut variables).then_some(variables)
    })
}

#[test]
fn example_exchange_runs_as_printed() {
    let block = PAGE.split("```").find_map(|part| part.strip_prefix("http")).unwrap().replace("\n    ", "\t");
    let messages: Vec<_> = block.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
    assert!(messages.len() >= 30, "the example is complete");

    let server = Server::start();
    let mut variables = Variables::new();
    for pair in messages.chunks(2) {
        let request =
            variables.iter().fold(pair[0].to_owned(), |text, (name, value)| text.replace(name, value));
        let (path, body, headers) = parse(request.strip_prefix("POST ").unwrap());
        let headers = &[headers, vec!["Prefer: handling=strict\r\n"]].concat().join("\r\n");
        let (status, expected, expected_headers) = parse(pair[1]);
        let expected = serde_json::from_str(&expected).unwrap();

        let response = Request { headers, ..Request::post(path, &body) }
            .send_until(server.launch.client_port, TIMEOUT, |response| {
                match_line(&expected, &response.body, &variables).is_some()
            })
            .unwrap();

        let context = format!("{request}\n{}\n{response:?}", pair[1]);
        assert_eq!(response.status.to_string(), status, "{context}");
        variables = match_line(&expected, &response.body, &variables).expect(&context);
        for (name, value) in expected_headers.iter().map(|line| line.split_once(": ").unwrap()) {
            assert_eq!(response.header(&name.to_lowercase()), Some(value), "{context}");
        }
    }
}
