//! Tests the OpenAPI document against a running member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use tenure_harness::Server;
use tenure_harness::http::{Request, Response};

use super::schema::{examples, resolve, validate};
use super::sources::{code, literals, read, rust_files};
use super::{api_page, openapi, reasons};

const TIMEOUT: Duration = Duration::from_mins(1);
const JSON: &str = "application/json";
/// Levels of nested messages whose fields are sent.
const EXAMPLE_DEPTH: usize = 4;

/// Adds an unknown field to each request and asks for strict handling. The gateway then parses the
/// whole request and names all fields that it does not know, but executes nothing.
#[test]
fn gateway_has_every_documented_rpc_and_request_field() {
    let document = openapi::document();
    let server = Server::start();

    for (path, item) in document["paths"].as_object().unwrap() {
        let Some(operation) = item.get("post") else { continue };
        let schema = &operation["requestBody"]["content"][JSON]["schema"];
        for mut example in examples(&document, schema, EXAMPLE_DEPTH) {
            example["zzz"] = json!(1);
            let body = example.to_string();
            let request = Request { headers: "Prefer: handling=strict\r\n", ..Request::post(path, &body) };
            let response = request.send(server.launch.client_port);

            assert!(response.body.contains(r#""unknown fields: zzz""#), "{path} {body}: {response:?}");
            check_response(&document, operation, &response).unwrap_or_else(|error| panic!("{path}: {error}"));
        }
    }
}

#[test]
fn responses_match_the_documented_schemas() {
    let document = openapi::document();
    let server = Server::start();
    let mut variables = BTreeMap::new();
    let mut called = BTreeSet::new();

    let script = read("server/tests/gateway/reference/calls.txt");
    for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let line = variables.iter().fold(line.to_owned(), |line, (name, value): (_, &String)| {
            line.replace(&format!("<{name}>"), value)
        });
        let call = Call::parse(&line);
        let operation = find_operation(&document, &call);
        let response = call.send(server.launch.client_port);

        assert_eq!(response.status, call.status, "{line}: {}", response.body);
        let values = check_response(&document, operation, &response);
        for value in values.unwrap_or_else(|error| panic!("{line}: {error}")) {
            check_reason(&value, response.status);
            remember_strings(&value, &mut variables);
        }
        called.insert(operation["operationId"].as_str().unwrap());
    }

    let items = document["paths"].as_object().unwrap().values();
    let operations = items.flat_map(|item| item.as_object().unwrap().values());
    let ids = operations.filter_map(|operation| operation["operationId"].as_str());
    let missing: Vec<&str> = ids.filter(|id| !called.contains(id)).collect();
    assert!(missing.is_empty(), "add a line to calls.txt for each of {missing:?}");
}

#[test]
fn every_path_in_the_gateway_source_is_documented() {
    // The web console's routes are private to it, and `/v3beta/` is an alias of `/v3/`.
    // `/v2/` is only for existing clients, so docs/reference/etcd-compatibility.md describes it instead.
    const UNDOCUMENTED: [&str; 3] = ["/ui", "/v3beta/", "/v2/"];
    let document = openapi::document();
    let documented = document["paths"].as_object().unwrap();

    let mut files = rust_files("server/src/gateway");
    files.retain(|file| !file.contains("/console"));
    files.push("server/src/gateway.rs".to_owned());
    for file in files {
        let code = code(&file);
        let words =
            literals(&code, |character| character.is_ascii_alphanumeric() || "/-_".contains(character));
        for path in words.into_iter().filter(|word| word.starts_with('/')) {
            let is_known = documented.keys().any(|known| known.starts_with(path))
                || UNDOCUMENTED.iter().any(|prefix| path.starts_with(prefix));
            assert!(is_known, "{file} serves {path}; add it to base.json");
        }
    }
}

/// A line of `calls.txt`.
struct Call<'a> {
    status: u16,
    method: &'a str,
    target: &'a str,
    headers: String,
    body: &'a str,
}

impl<'a> Call<'a> {
    fn parse(line: &'a str) -> Call<'a> {
        let mut parts = line.split(" | ");
        let mut words = parts.next().unwrap().splitn(4, ' ');
        Call {
            status: words.next().unwrap().parse().unwrap(),
            method: words.next().unwrap(),
            target: words.next().unwrap(),
            body: words.next().unwrap_or_default(),
            headers: parts.chain(["Prefer: handling=strict"]).map(|header| format!("{header}\r\n")).collect(),
        }
    }

    /// Returns the whole response or, of a stream, at least the first line.
    fn send(&self, port: u16) -> Response {
        let Call { method, target, headers, body, .. } = self;
        let request = Request { method, path: target, host: "localhost", headers, body };
        let has_line = |response: &Response| response.body.starts_with(r#"{"result":"#);
        request.send_until(port, TIMEOUT, has_line).unwrap_or_else(|| panic!("no response from {target}"))
    }
}

/// Returns the operation for a call, after checking that it declares the call's query parameters.
fn find_operation<'a>(document: &'a Value, call: &Call<'_>) -> &'a Value {
    let (path, query) = call.target.split_once('?').unwrap_or((call.target, ""));
    let matches = |template: &str| match template.split_once('{') {
        Some((prefix, _)) => path.starts_with(prefix),
        None => template == path,
    };
    let item = document["paths"].as_object().unwrap().iter().find(|(template, _)| matches(template));
    let operation = item.and_then(|(_, item)| item.get(call.method.to_lowercase()));
    let operation = operation.unwrap_or_else(|| panic!("{} {path} is not documented", call.method));

    for (name, _) in url::form_urlencoded::parse(query.as_bytes()) {
        let mut declared = operation["parameters"].as_array().into_iter().flatten();
        let is_declared = declared.any(|parameter| resolve(document, parameter)["name"] == name.as_ref());
        assert!(is_declared, "the parameter {name} of {path} is not documented");
    }
    operation
}

/// Validates the status, content type and body of a response. Returns its JSON values.
fn check_response(document: &Value, operation: &Value, response: &Response) -> Result<Vec<Value>, String> {
    let responses = &operation["responses"];
    let for_errors = responses.get("default").filter(|_| response.status >= 400);
    let declared = responses.get(response.status.to_string()).or(for_errors);
    let declared = resolve(document, declared.ok_or("the status is not documented")?);
    if response.body.is_empty() && declared.get("content").is_none() {
        return Ok(Vec::new());
    }

    let content_type = response.header("content-type").unwrap_or_default().split(';').next().unwrap();
    let content = declared["content"].get(content_type).ok_or(format!("{content_type} is not documented"))?;
    if content_type != JSON {
        return Ok(Vec::new());
    }

    let parse = |line| {
        let value = serde_json::from_str(line).map_err(|error| format!("{line}: {error}"))?;
        validate(document, &content["schema"], &value).map(|()| value)
    };
    response.body.lines().map(parse).collect()
}

/// Checks that an error's reason comes with the code and the status that docs/reference/api.md states.
fn check_reason(body: &Value, status: u16) {
    let error = if body["error"].is_object() { &body["error"] } else { body };
    let Some(reason) = error["details"][0]["reason"].as_str() else { return };

    let code = tonic::Code::from_i32(error["code"].as_i64().unwrap() as i32);
    let documented = &reasons::codes()[reason];
    assert_eq!(&format!("{code:?}"), documented, "{reason}");
    assert!(status == 200 || status == api_page::http_status(documented), "{reason} has status {status}");
}

/// Stores each string field of a response under its name.
fn remember_strings(value: &Value, variables: &mut BTreeMap<String, String>) {
    for item in value.as_array().into_iter().flatten() {
        remember_strings(item, variables);
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        match field {
            Value::String(text) => drop(variables.insert(name.clone(), text.clone())),
            nested => remember_strings(nested, variables),
        }
    }
}
