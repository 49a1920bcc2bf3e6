//! Generates the reference pages, and tests that they are up to date and true.
//!
//! | page                | generated from                                                   |
//! |---------------------|------------------------------------------------------------------|
//! | `docs/reference/openapi.json` | the `.proto` files, and `reference/base.json` for other routes   |
//! | `docs/reference/api.md`       | the `.proto` files, and the error reasons in the server's source |
//! | `docs/reference/metrics.md`   | the metrics pages of running members                             |

mod api_page;
mod comments;
mod conformance;
mod metrics_page;
mod openapi;
mod reasons;
mod schema;
pub mod services;
mod sources;

use sources::{read, root};

#[test]
fn openapi_document_is_up_to_date() {
    let document = serde_json::to_string_pretty(&openapi::document()).unwrap();
    assert_up_to_date("docs/reference/openapi.json", &(document + "\n"));
}

#[test]
fn api_page_is_up_to_date() {
    assert_up_to_date("docs/reference/api.md", &api_page::page());
}

#[test]
fn metrics_page_is_up_to_date() {
    assert_up_to_date("docs/reference/metrics.md", &metrics_page::page());
}

/// Compares a page with its generated text. With `TENURE_WRITE_DOCUMENTS`, writes it first.
fn assert_up_to_date(path: &str, generated: &str) {
    const ADVICE: &str =
        "regenerate it: TENURE_WRITE_DOCUMENTS=1 cargo test --workspace --test server reference::";
    if std::env::var_os("TENURE_WRITE_DOCUMENTS").is_some() {
        std::fs::write(root().join(path), generated).unwrap();
    }

    let written = read(path);
    for (index, (actual, expected)) in written.lines().zip(generated.lines()).enumerate() {
        assert_eq!(actual, expected, "{path}:{} is out of date; {ADVICE}", index + 1);
    }
    assert_eq!(written.lines().count(), generated.lines().count(), "{path} is out of date; {ADVICE}");
}
