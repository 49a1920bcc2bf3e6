//! Tests the Jobs service and the metrics of jobs.

use serde_json::{Value, json};
use tenure_harness::{CertificateAuthority, Server, eventually, free_port, get};

use crate::api::caller::{Caller, TIMEOUT, acquire, base64};

const CHECK: &str = "/v1/jobs/check";
const START: &str = "/v1/jobs/start";
const FINISH: &str = "/v1/jobs/finish";
const INSPECT: &str = "/v1/jobs/inspect";
/// Midnight of 2024-07-01 in London.
const SLOT: i64 = 1_719_788_400;

/// Acquires the job's lock, and returns its name and token as a request.
pub fn hold(caller: &Caller) -> Value {
    let request = acquire(&json!([{"name": "job"}]), &caller.open_session(), 1);
    json!({"name": "job", "token": caller.call("/v1/locks/acquire", &request)["grants"][0]["token"]})
}

/// Adds a trigger that is a moment early for the day `day` after [`SLOT`].
fn on_day(day: i64, request: &Value) -> Value {
    let mut request = request.clone();
    request["trigger"] = json!({
        "unix_ms": (SLOT + day * 86_400) * 1_000 - 300, "period_s": 86_400, "time_zone": "Europe/London",
        "retry": true,
    });
    request
}

pub fn put_record(caller: &Caller, name: &str, record: &Value) {
    caller.call(
        "/v3/kv/put",
        &json!({"key": base64(&format!("once/{name}")), "value": base64(&record.to_string())}),
    );
}

#[track_caller]
fn assert_refused(caller: &Caller, path: &str, request: &Value, text: &str) {
    let (status, response) = caller.send(path, request);
    assert!(status != 200 && response.to_string().contains(text), "{response}");
}

/// Creates users with read and write permission for ranges of keys, and enables authentication.
pub fn enable_authentication(caller: &Caller, users: &[(&str, &[(&str, &str)])]) {
    for (name, ranges) in [&[("root", &[][..])], users].concat() {
        caller.call("/v3/auth/user/add", &json!({"name": name, "password": name}));
        caller.call("/v3/auth/role/add", &json!({"name": name}));
        caller.call("/v3/auth/user/grant", &json!({"user": name, "role": name}));
        for (key, end) in ranges {
            let permission = json!({"permType": "READWRITE", "key": base64(key), "range_end": base64(end)});
            caller.call("/v3/auth/role/grant", &json!({"name": name, "perm": permission}));
        }
    }
    caller.call("/v3/auth/enable", &json!({}));
}

/// Waits until the metrics page has all these lines, and returns it.
pub fn metrics_with(server: &Server, lines: &[&str]) -> String {
    eventually(&format!("the metrics {lines:?}"), TIMEOUT, || {
        let (_, page) = get(server.launch.client_port, "/metrics");
        lines.iter().all(|expected| page.lines().any(|line| line == *expected)).then_some(page)
    })
}

#[test]
fn job_is_followed_from_its_first_check_to_an_interruption() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let job = json!({"name": "job"});
    let checked = caller.call(CHECK, &on_day(0, &job));
    assert_eq!((&checked["outcome"], &checked["slot"]), (&json!("DUE"), &json!(SLOT.to_string())));

    let grant = hold(&caller);
    assert_refused(&caller, START, &grant, "the trigger needs");
    let in_milliseconds = json!({"name": "job", "trigger": {"slot": SLOT, "period_s": 86_400_000}});
    assert_refused(&caller, CHECK, &in_milliseconds, "366 days");
    assert_refused(&caller, START, &on_day(100_000, &grant), "SLOT_IN_FUTURE");
    assert_eq!(caller.call(START, &on_day(0, &grant))["started"], true);
    assert_eq!(caller.call(CHECK, &on_day(0, &job))["outcome"], "RUNNING");
    metrics_with(&server, &["tenure_job_failed{name=\"job\"} 0"]);

    let success = caller.call(FINISH, &grant)["run"].take();
    assert_eq!(success["state"], "SUCCEEDED");
    assert_eq!(caller.call(CHECK, &on_day(0, &job))["outcome"], "DONE");
    assert_refused(&caller, CHECK, &on_day(-30, &job), "SLOT_IN_PAST");

    caller.call(START, &on_day(1, &grant));
    caller.call("/v1/locks/release", &grant);
    let run = caller.call(INSPECT, &job)["run"].take();
    assert_eq!(
        (&run["state"], &run["last_success_unix_ms"]),
        (&json!("INTERRUPTED"), &success["finished_unix_ms"])
    );
    assert_eq!(caller.call(CHECK, &on_day(1, &job))["outcome"], "DUE");
    metrics_with(&server, &["tenure_job_failed{name=\"job\"} 1"]);

    put_record(&caller, "job", &json!("other data"));
    assert_refused(&caller, INSPECT, &job, "INVALID_RUN");
    assert!(!metrics_with(&server, &["tenure_jobs 0"]).contains("tenure_job_"));
}

#[test]
fn full_store_lets_a_run_finish_and_starts_no_other() {
    let server = Server::start();
    let caller = Caller::anonymous(&server);
    let grant = hold(&caller);
    caller.call(START, &on_day(0, &grant));

    caller.call("/v3/maintenance/alarm", &json!({"action": "ACTIVATE", "memberID": "1", "alarm": "NOSPACE"}));
    assert_eq!(caller.call(START, &on_day(0, &grant))["started"], true);
    assert_eq!(caller.call(FINISH, &grant)["run"]["state"], "SUCCEEDED");
    assert_refused(&caller, START, &on_day(1, &grant), "QUOTA");
}

#[test]
fn caller_needs_the_lock_the_record_and_its_own_session() {
    let server = Server::start();
    let anonymous = Caller::anonymous(&server);
    let both = [("/_tenure/lock/", "/_tenure/lock0"), ("once/job", "")];
    enable_authentication(
        &anonymous,
        &[("app", &both), ("peer", &both), ("lock", &both[..1]), ("record", &both[1..])],
    );
    let job = json!({"name": "job"});

    let with_lock = anonymous.login("lock");
    let grant = hold(&with_lock);
    for caller in [&with_lock, &anonymous.login("record")] {
        caller.assert_status(403, CHECK, &on_day(0, &job));
        caller.assert_status(403, INSPECT, &job);
        caller.assert_status(403, START, &on_day(0, &grant));
    }
    with_lock.call("/v1/locks/release", &grant);

    let [app, peer] = ["app", "peer"].map(|name| anonymous.login(name));
    let grant = hold(&app);
    for (path, request) in [(START, on_day(0, &grant)), (FINISH, grant)] {
        peer.assert_status(403, path, &request);
        app.call(path, &request);
    }
    assert_eq!(peer.call(CHECK, &on_day(0, &job))["outcome"], "DONE");
    assert_eq!(
        app.call("/v1/last-changes", &json!({"key": base64("once/job")}))["changes"][0]["user"],
        "app"
    );
}

#[test]
fn metrics_name_a_bounded_number_of_jobs_and_prefer_those_in_trouble() {
    let server = Server::start_with(&["--metrics-max-jobs=3"]);
    let caller = Caller::anonymous(&server);
    for name in ["a", "b"] {
        put_record(&caller, name, &json!({"slot": 1, "state": "succeeded", "finished_unix_ms": 1_500}));
    }
    put_record(&caller, "y\\\"\n", &json!({"slot": 1, "state": "failed"}));
    put_record(&caller, "z", &json!({"slot": 1, "state": "succeeded", "period_s": 60}));

    let lines = [
        "tenure_jobs 4",
        "tenure_jobs_failed 1",
        "tenure_jobs_overdue 1",
        r#"tenure_job_last_success_timestamp_seconds{name="a"} 1.5"#,
        r#"tenure_job_failed{name="y\\\"\n"} 1"#,
        r#"tenure_job_overdue{name="z"} 1"#,
    ];
    assert_eq!(metrics_with(&server, &lines).matches("tenure_job_overdue{").count(), 3);
}

#[test]
fn metrics_hide_protected_names_unless_requested() {
    let files = tempfile::tempdir().unwrap();
    let (certificate, key) = CertificateAuthority::new(files.path(), "ca").issue("127.0.0.1", 1);

    for (has_certificates, is_requested) in [(false, false), (false, true), (true, false)] {
        let server = Server::start_configured(|launch| {
            launch.extra_flags.extend(is_requested.then(|| "--metrics-protected-names".to_owned()));
            if has_certificates {
                launch.extra_flags.extend([
                    format!("--listen-client-urls={},https://127.0.0.1:{}", launch.endpoint(), free_port()),
                    format!("--cert-file={}", certificate.display()),
                    format!("--key-file={}", key.display()),
                    format!("--trusted-ca-file={}", certificate.display()),
                ]);
            }
        });
        let caller = Caller::anonymous(&server);
        put_record(&caller, "payroll", &json!({"slot": 1, "state": "failed"}));
        let is_named = || metrics_with(&server, &["tenure_jobs_failed 1"]).contains("payroll");

        assert_eq!(is_named(), !has_certificates);
        enable_authentication(&caller, &[]);
        assert_eq!(is_named(), is_requested);
    }
}
