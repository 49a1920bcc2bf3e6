//! Generates docs/reference/metrics.md from the metrics pages of members with different configurations. The
//! names in the server's source show whether these configurations reveal all metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tenure_harness::{CertificateAuthority, Cluster, Launch, Server, eventually, free_port, get, post};

use super::sources::{code, literals, rust_files};

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated: TENURE_WRITE_DOCUMENTS=1 cargo test --workspace --test server reference:: -->

A member serves these metrics at `/metrics`. [Monitoring](../operations/monitoring.md) describes the dashboards
and alerts, and the differences from etcd. Metrics with etcd's names keep them even where the suffix
does not fit the type. A histogram has the series `_bucket`, `_sum` and `_count`.
";

const PREFIXES: [&str; 6] = ["tenure_", "etcd_", "grpc_server_", "process_", "os_", "promhttp_"];
/// Labels that have all their values from the start, so that the page can list them.
const ENUMERATED_LABELS: [&str; 4] = ["disk", "reason", "result", "state"];

/// Metrics by name.
type Families = BTreeMap<String, Family>;

#[derive(Default)]
struct Family {
    kind: String,
    help: String,
    /// Values by label name.
    labels: BTreeMap<String, BTreeSet<String>>,
}

pub fn page() -> String {
    let dns_flag = format!("--listen-dns=127.0.0.1:{}", free_port());
    let sections = [
        ("Every member", without_problems(scrape(Server::start().launch.client_port))),
        ("With other members", without_problems(scrape_cluster())),
        (
            "For each [scheduled job](../operations/monitoring.md#scheduled-jobs) or [problem](../operations/monitoring.md#problems)",
            scrape_with_job(),
        ),
        ("With TLS", scrape_with_tls()),
        ("With `--listen-dns`", scrape_with(|launch| launch.extra_flags.push(dns_flag))),
    ];

    let mut page = INTRODUCTION.to_owned();
    let mut listed = BTreeSet::new();
    for (heading, families) in sections {
        writeln!(page, "\n## {heading}\n\n| metric | type | labels | meaning |\n|---|---|---|---|").unwrap();
        for (name, family) in families {
            if listed.insert(name.clone()) {
                let labels = family.label_list();
                writeln!(page, "| `{name}` | {} | {labels} | {} |", family.kind, family.help).unwrap();
            }
        }
    }

    let in_source = names_in_source();
    let missing: Vec<_> = in_source.difference(&listed).collect();
    assert!(
        missing.is_empty(),
        "no member exports {missing:?}; add a section with a configuration that does"
    );
    let unexpected: Vec<_> = listed.difference(&in_source).collect();
    assert!(unexpected.is_empty(), "cannot find {unexpected:?} in the source; extend PREFIXES");
    page
}

/// Removes the metric that depends on this machine, whose disk may be nearly full.
fn without_problems(mut families: Families) -> Families {
    families.remove("tenure_problem");
    families
}

fn names_in_source() -> BTreeSet<String> {
    let is_in_name = |character: char| character.is_ascii_alphanumeric() || character == '_';
    let is_metric = |name: &&str| PREFIXES.iter().any(|prefix| name.starts_with(prefix));

    let mut names = BTreeSet::new();
    for path in rust_files("server/src") {
        names.extend(literals(&code(&path), is_in_name).into_iter().filter(is_metric).map(str::to_owned));
    }
    // This is the name of a header.
    names.remove("tenure_guard");
    names
}

fn scrape_cluster() -> Families {
    let cluster = Cluster::start(2);
    scrape(cluster.members[0].launch.client_port)
}

fn scrape_with_job() -> Families {
    let server = Server::start();
    let port = server.launch.client_port;
    let record = r#"{"slot":60,"state":"failed","finished_unix_ms":1}"#;
    let put = json!({"key": STANDARD.encode("once/job"), "value": STANDARD.encode(record)});
    post(port, "/v3/kv/put", &put.to_string());

    eventually("the job has metrics", Duration::from_secs(30), || {
        Some(scrape(port)).filter(|families| {
            families.contains_key("tenure_job_failed") && families.contains_key("tenure_problem")
        })
    })
}

fn scrape_with_tls() -> Families {
    let files = tempfile::tempdir().unwrap();
    let (certificate, key) = CertificateAuthority::new(files.path(), "ca").issue("127.0.0.1", 1);

    scrape_with(|launch| {
        let urls = format!("{},https://127.0.0.1:{}", launch.endpoint(), free_port());
        launch.extra_flags = vec![
            format!("--listen-client-urls={urls}"),
            format!("--cert-file={}", certificate.display()),
            format!("--key-file={}", key.display()),
        ];
    })
}

fn scrape_with(configure: impl FnOnce(&mut Launch)) -> Families {
    let server = Server::start_configured(configure);
    scrape(server.launch.client_port)
}

fn scrape(port: u16) -> Families {
    let (_, page) = get(port, "/metrics");
    let mut families = Families::new();

    for section in page.split("# HELP ").skip(1) {
        let mut lines = section.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let mut family = Family { kind: kind.to_owned(), help: help.to_owned(), ..Family::default() };

        let label_sets = lines.filter_map(|line| Some(line.split_once('{')?.1.rsplit_once('}')?.0));
        let labels = label_sets.flat_map(|set| set.split(',')).filter_map(|label| label.split_once('='));
        for (label, value) in labels.filter(|(label, _)| *label != "le") {
            family.labels.entry(label.to_owned()).or_default().insert(value.trim_matches('"').to_owned());
        }
        families.insert(name.to_owned(), family);
    }
    families
}

impl Family {
    fn label_list(&self) -> String {
        let describe = |(label, values): (&String, &BTreeSet<String>)| {
            if !ENUMERATED_LABELS.contains(&label.as_str()) {
                return format!("`{label}`");
            }
            format!("`{label}` ({})", values.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
        };
        self.labels.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}
