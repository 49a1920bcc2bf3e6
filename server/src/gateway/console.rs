//! Serves the web console below `/ui/`. Its files are in the binary. In a browser they call the
//! same API as every other client, at the member that served them and, if that fails, at the
//! others.
//!
//! | path           | response                                                                    |
//! |----------------|----------------------------------------------------------------------------|
//! | `/ui/`         | the console                                                                |
//! | `/ui/settings` | whether it may change anything, the members' addresses, and the caller     |
//! | `/ui/status`   | this member's status, as `Problems.Status` returns it                      |
//! | `/ui/activity` | recent request rates, latencies, data sizes and changes of the leader      |
//! | `/ui/times`    | the times at which this member applied the given revisions                 |
//! | `/ui/decode`   | values of the server's own keys as JSON, given the keys and values         |
//! | `/ui/logout`   | an empty object, once the request's token is revoked                       |
//!
//! None of them requires a login, because a login needs a quorum. They reveal no keys or values.
//! A member that waits for a quorum at its start serves those that are read with `GET`.
//! All addresses are relative, so that a proxy can serve the console below a path prefix.

mod activity;
mod caller;
mod sampler;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH, LOCATION,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{HeaderMap, Method, Request, Response, StatusCode};
use url::Url;

use super::body::{self, Unread};
use super::routes::Routes;
use super::{Shared, call, json, stored, text_response, typed_response};
use crate::config::Console;
use crate::runtime::bulk;
pub use sampler::Sampler;

pub const PATH: &str = "/ui/";
/// Maximum size of a `/ui/times` request: enough for 800 revisions.
const TIMES_BYTES_MAX: usize = 16 << 10;

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$(($name, include_bytes!(concat!("../../console/", $name)).as_slice())),*]
    };
}

const FILES: &[(&str, &[u8])] = files![
    "icon.svg",
    "index.html",
    "lib/actions.js",
    "lib/backup.js",
    "lib/charts.js",
    "lib/cluster.js",
    "lib/difference.js",
    "lib/dom.js",
    "lib/drafts.js",
    "lib/editable.js",
    "lib/editor.js",
    "lib/follow.js",
    "lib/frame.js",
    "lib/health.js",
    "lib/history.js",
    "lib/hosts.js",
    "lib/inventory.js",
    "lib/keyboard.js",
    "lib/keys.js",
    "lib/lists.js",
    "lib/loaded.js",
    "lib/parts.js",
    "lib/permissions.js",
    "lib/problems.js",
    "lib/query.js",
    "lib/recent.js",
    "lib/registry.js",
    "lib/search.js",
    "lib/storage.js",
    "lib/table.js",
    "lib/task.js",
    "lib/text.js",
    "lib/transfers.js",
    "main.js",
    "pages/access.js",
    "pages/elections.js",
    "pages/find.js",
    "pages/hosts.js",
    "pages/instance.js",
    "pages/issues.js",
    "pages/jobs.js",
    "pages/key.js",
    "pages/keys.js",
    "pages/locks.js",
    "pages/login.js",
    "pages/members.js",
    "pages/overview.js",
    "pages/services.js",
    "pages/sessions.js",
    "start.js",
    "style.css",
];

/// ETag of all files. They are loaded together, so they change together.
static FILES_ETAG: LazyLock<HeaderValue> = LazyLock::new(|| {
    let mut hasher = DefaultHasher::new();
    FILES.hash(&mut hasher);
    HeaderValue::try_from(format!("\"{:016x}\"", hasher.finish()))
        .expect("a quoted hex number is a valid header value")
});

/// Returns whether the request is for `/ui`, or a browser's request for `/`.
pub fn needs_redirect(request: &Request<Body>) -> bool {
    let accepts = request.headers().get(ACCEPT).map(HeaderValue::as_bytes).unwrap_or_default();
    let is_browser = accepts.starts_with(b"text/html");
    let path = request.uri().path();
    matches!(*request.method(), Method::GET | Method::HEAD) && (path == "/ui" || (path == "/" && is_browser))
}

/// Returns whether the request asks for a file or a document of the console, or for the way there.
/// A browser's preflight request counts too.
pub fn is_read(request: &Request<Body>) -> bool {
    let is_reading = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    (is_reading && request.uri().path().starts_with(PATH)) || needs_redirect(request)
}

/// Redirects to the console. The location is relative, which keeps a proxy's path prefix.
pub fn redirect() -> Response<Body> {
    let mut response = text_response(StatusCode::FOUND, "");
    response.headers_mut().insert(LOCATION, HeaderValue::from_static("ui/"));
    response
}

/// Serves a request for a path below [`PATH`].
pub async fn handle(shared: &Shared, request: Request<Body>) -> Response<Body> {
    let (head, body) = request.into_parts();
    let name = head.uri.path().strip_prefix(PATH).unwrap_or_default();
    match (name, &head.method) {
        ("decode", &Method::POST) => json_response(decode(shared, &head, body).await),
        ("times", &Method::POST) => json_response(times(shared, &head, body).await),
        ("logout", &Method::POST) => match shared.api.logout(&call::metadata(&head)).await {
            Ok(()) => json_response(Ok("{}".to_owned())),
            Err(status) => text_response(StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", status.message())),
        },
        (_, &Method::GET | &Method::HEAD) => match name {
            "settings" => json_response(Ok(settings_json(shared, &head).await.to_string())),
            "status" => json_response(status_json(shared).await),
            "activity" => json_response(Ok(shared.sampler.activity().to_string())),
            _ => serve_file(shared, if name.is_empty() { "index.html" } else { name }, &head.headers),
        },
        _ => text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed\n"),
    }
}

/// Returns JSON that no cache may store, or the reason why the request is invalid.
fn json_response(result: Result<String, String>) -> Response<Body> {
    let mut response = match result {
        Ok(text) => typed_response(StatusCode::OK, "application/json", text),
        Err(error) => text_response(StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

async fn read_body(head: &Parts, body: Body, bytes_max: usize) -> Result<bytes::Bytes, String> {
    body::read(head, body, bytes_max).await.map_err(|error| match error {
        Unread::TooLarge => format!("the request body exceeds the limit of {bytes_max} bytes"),
        Unread::Failed(status) => format!("the request body is unreadable: {}", status.message()),
    })
}

/// Builds the body of `/ui/status`. Unlike a call, it does not count among the requests in the charts.
async fn status_json(shared: &Shared) -> Result<String, String> {
    let descriptor = shared.routes.get().await.message("tenure.v1.MemberStatus");
    json::write(&shared.problems.status().encode_to_vec(), &descriptor.expect("the message is declared"))
}

/// Maps a JSON array of revisions to an array of Unix milliseconds, with 0 for an unknown time.
async fn times(shared: &Shared, head: &Parts, body: Body) -> Result<String, String> {
    let body = read_body(head, body, TIMES_BYTES_MAX).await?;
    let revisions: Vec<i64> =
        serde_json::from_slice(&body).map_err(|error| format!("expected an array of revisions: {error}"))?;

    Ok(json!(shared.sampler.times(&revisions)).to_string())
}

/// Reads the body of a `/ui/decode` request and decodes its records on a blocking thread.
async fn decode(shared: &Shared, head: &Parts, body: Body) -> Result<String, String> {
    let body = read_body(head, body, shared.body_bytes_max).await?;
    let routes = shared.routes.get().await.clone();

    let records = bulk::run(move || decode_records(&body, &routes).map(|records| records.to_string()));
    records.await.map_err(|error| error.to_string())?
}

/// Serves an embedded file with caching and security headers, or 304 if the ETag matches.
fn serve_file(shared: &Shared, path: &str, request_headers: &HeaderMap) -> Response<Body> {
    let Some((name, content)) = FILES.iter().find(|(name, _)| *name == path) else {
        return text_response(StatusCode::NOT_FOUND, "404 page not found\n");
    };

    let is_cached = request_headers.get(IF_NONE_MATCH) == Some(&*FILES_ETAG);
    let mut response = Response::new(Body::empty());
    if is_cached {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    } else {
        *response.body_mut() = Body::new(http_body_util::Full::from(*content));
    }

    let content_type = match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(ETAG, FILES_ETAG.clone());
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.insert(CONTENT_SECURITY_POLICY, content_security_policy(&member_origins(shared)));
    response
}

/// Builds a Content-Security-Policy that allows only the console's own files, and connections only
/// to cluster members.
fn content_security_policy(members: &[String]) -> HeaderValue {
    let text = format!(
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self' {}; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
        members.join(" ")
    );
    HeaderValue::try_from(text).expect("origins are ASCII")
}

/// Returns the origins of all members' client URLs.
fn member_origins(shared: &Shared) -> Vec<String> {
    shared.pages.client_urls().iter().filter_map(|url| parse_origin(url)).collect()
}

/// Returns the origin of a URL, as browsers write it: `http://10.0.0.1:2379`.
fn parse_origin(url: &str) -> Option<String> {
    let url = Url::parse(url).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    Some(url.origin().ascii_serialization())
}

/// Returns whether `page_origin` belongs to a cluster member. A console served by another member
/// makes cross-origin requests when it fails over to this one. `host` is the request's target host.
pub fn is_member_origin(shared: &Shared, page_origin: &str, host: &str) -> bool {
    if !shared.http.has_console() {
        return false;
    }

    // A loopback origin is the browser's own machine, so trust it only for loopback requests.
    let is_local =
        |host: &str| host.starts_with("localhost") || host.starts_with("127.") || host.starts_with("[::1]");
    let page_origin = page_origin.to_ascii_lowercase();
    let page_host = page_origin.split_once("://").map_or("", |(_, host)| host);
    (!is_local(page_host) || is_local(host)) && member_origins(shared).contains(&page_origin)
}

/// Builds the body of `/ui/settings`. Without `--console`, the console is read-only unless
/// authentication is enabled.
async fn settings_json(shared: &Shared, head: &Parts) -> Value {
    let caller = caller::describe(shared, head).await;
    let (allows_changes, hint) = match shared.http.console {
        Some(Console::Full) => (true, ""),
        None if shared.pages.auth_enabled() => (true, ""),
        None => (
            false,
            "This console is read-only because authentication is disabled. Start the members with --console=full to allow changes.",
        ),
        Some(Console::Read | Console::Off) => (false, "This console is read-only because of --console=read."),
    };
    json!({
        "actions": allows_changes,
        "hint": hint,
        "members": member_origins(shared),
        "auth": shared.pages.auth_enabled(),
        "caller": caller,
    })
}

/// Decodes the protobuf values in `{"records": [{"key": ..., "value": ...}]}` to JSON, each with
/// its type name. A record whose key has no known value type yields `{}`. No permission check is
/// needed, because the caller supplies all the data.
fn decode_records(body: &[u8], routes: &Routes) -> Result<Value, String> {
    let body: Value = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let records = body["records"].as_array().ok_or("the records field is missing")?;
    let decode_base64 = |text: &Value| {
        STANDARD.decode(text.as_str().unwrap_or_default()).map_err(|error| format!("{text}: {error}"))
    };

    let mut results = Vec::with_capacity(records.len());
    for record in records {
        let key = decode_base64(&record["key"])?;
        let value = decode_base64(&record["value"])?;
        let descriptor = stored::type_of(&key).and_then(|name| Some((name, routes.message(name)?)));
        results.push(match descriptor {
            Some((name, descriptor)) => {
                let text = json::write(&value, &descriptor)?;
                let value: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
                json!({ "type": name, "value": value })
            }
            None => json!({}),
        });
    }

    Ok(json!({ "records": results }))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;

    use super::*;

    #[test]
    fn every_console_file_is_embedded() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("console");
        let mut found: Vec<String> = Vec::new();
        for subfolder in ["", "lib", "pages"] {
            for entry in fs::read_dir(folder.join(subfolder)).unwrap() {
                let path = entry.unwrap().path();
                if path.is_file() {
                    found.push(path.strip_prefix(&folder).unwrap().to_str().unwrap().to_owned());
                }
            }
        }

        found.retain(|name| !name.ends_with(".json") && !name.ends_with(".d.ts"));
        found.sort();
        assert_eq!(found, FILES.iter().map(|(name, _)| (*name).to_owned()).collect::<Vec<_>>());
    }

    #[test]
    fn member_origins_use_browser_serialization() {
        assert_eq!(parse_origin("HTTP://Node-1:80/").unwrap(), "http://node-1");
        assert_eq!(parse_origin("https://[::1]:2379").unwrap(), "https://[::1]:2379");
        assert_eq!(parse_origin("unix:///run/tenure.sock"), None);

        let policy = content_security_policy(&["http://a:1".to_owned(), "http://b:1".to_owned()]);
        assert!(policy.to_str().unwrap().contains("connect-src 'self' http://a:1 http://b:1;"));
    }
}
