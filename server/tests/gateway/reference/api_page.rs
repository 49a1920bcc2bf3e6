//! Generates docs/reference/api.md: the services with their methods and routes, and the reasons of errors.

use std::fmt::Write;

use prost_reflect::{MethodDescriptor, ServiceDescriptor};
use serde_json::Value;

use super::{comments, openapi, reasons, services};

const INTRODUCTION: &str = "\
# API reference

<!-- Generated: TENURE_WRITE_DOCUMENTS=1 cargo test --workspace --test server reference:: -->

Every member serves these services on its client port. Call a method over gRPC, or send its request
as JSON in a `POST` to its route; [the guide](../guides/http-and-grpc.md) shows how. The fields of all messages
are in [openapi.json](openapi.json) and in the linked `.proto` files. The services in `tenure.v1`
are Tenure's own, and the others are [those of etcd](etcd-compatibility.md).
";

const ERRORS: &str = "
## Errors

An error has a gRPC code and a message. Errors of the services in `tenure.v1`, and rejected guards,
also have a reason: a `google.rpc.ErrorInfo` of the domain `tenure` in the status details, which is
`details[0].reason` over HTTP. Clients should test the reason, because messages may change.

etcd's services return etcd's codes and messages. Failed authentication, malformed JSON and other
errors that occur before a method runs have no reason either.

| reason | gRPC code | HTTP status | meaning |
|---|---|---|---|
";

pub fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    page.push('\n');
    for service in services::public() {
        let anchor = service.full_name().replace('.', "").to_lowercase();
        writeln!(page, "- [{}](#{anchor})", service.full_name()).unwrap();
    }
    page += "- [Other HTTP routes](#other-http-routes)\n- [Errors](#errors)\n";

    for service in services::public() {
        write_service(&mut page, &service);
    }
    write_other_routes(&mut page);

    page += ERRORS;
    let codes = reasons::codes();
    for (reason, meaning) in reasons::MEANINGS {
        let code = &codes[*reason];
        writeln!(page, "| `{reason}` | {code} | {} | {meaning} |", http_status(code)).unwrap();
    }
    page
}

/// Returns the HTTP status of a gRPC code that has reasons.
pub fn http_status(code: &str) -> u16 {
    match code {
        "InvalidArgument" | "FailedPrecondition" | "OutOfRange" => 400,
        "PermissionDenied" => 403,
        "NotFound" => 404,
        "AlreadyExists" | "Aborted" => 409,
        "ResourceExhausted" => 429,
        "Unavailable" => 503,
        other => panic!("add the HTTP status of {other} here"),
    }
}

fn write_service(page: &mut String, service: &ServiceDescriptor) {
    let file = format!("proto/{}", service.parent_file().name());
    writeln!(page, "\n## {}\n\nDefined in [{file}](../../{file}).", service.full_name()).unwrap();

    let comment = comments::lines(service.full_name());
    if !comment.is_empty() {
        writeln!(page, "\n{}", comment.join("\n")).unwrap();
    }

    *page += "\n| method | route | description |\n|---|---|---|\n";
    for method in service.methods() {
        let paths: Vec<String> = services::paths(&method).iter().map(|path| format!("`{path}`")).collect();
        let routes = if paths.is_empty() { "gRPC only".to_owned() } else { paths.join(", ") };
        let description = comments::text(method.full_name()).replace("\n\n", " ").replace('|', "\\|");
        writeln!(page, "| `{}`{} | {routes} | {description} |", method.name(), streams(&method)).unwrap();
    }
}

fn streams(method: &MethodDescriptor) -> &'static str {
    match (method.is_client_streaming(), method.is_server_streaming()) {
        (false, false) => "",
        (false, true) => " (server stream)",
        (true, false) => " (client stream)",
        (true, true) => " (bidirectional stream)",
    }
}

fn write_other_routes(page: &mut String) {
    *page += "\n## Other HTTP routes\n\n| route | description |\n|---|---|\n";
    for (path, item) in openapi::document()["paths"].as_object().unwrap() {
        for method in ["get", "put", "delete"] {
            if let Value::String(summary) = &item[method]["summary"] {
                writeln!(page, "| `{} {path}` | {summary}. |", method.to_uppercase()).unwrap();
            }
        }
    }
}
