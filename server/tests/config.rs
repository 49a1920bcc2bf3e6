//! Tests the configuration from an operator's view: where settings are read from, how they combine,
//! and the exact text of every error.

mod cluster;
mod container;
mod errors;
mod file;
mod flags;
mod tls;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tenured::config::{self, AutoCompaction, ClusterState, Config, Hosts, Invocation, Origins, TokenKind};
use tenured::process::logging::{Format, Output};

fn read(line: &str, environment: &[(&str, &str)]) -> Result<Invocation, config::Error> {
    let arguments = line.split_whitespace().map(OsString::from);
    let environment = environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    config::read(arguments, environment)
}

fn run_with_env(line: &str, environment: &[(&str, &str)]) -> (Config, Vec<String>) {
    match read(line, environment) {
        Ok(Invocation::Run { config, warnings }) => (*config, warnings),
        other => panic!("{line} {environment:?}: {other:?}"),
    }
}

fn run(line: &str) -> Config {
    run_with_env(line, &[]).0
}

/// Returns the exit code and the error line that an operator sees.
fn error_with_env(line: &str, environment: &[(&str, &str)]) -> (u8, String) {
    let error = read(line, environment).err().unwrap_or_else(|| panic!("accepted: {line} {environment:?}"));
    let text = error.to_string();
    assert!(!text.contains('\n'), "{text}");
    let message =
        text.strip_suffix("; see 'tenured --help'").unwrap_or_else(|| panic!("no pointer to help: {text}"));
    (error.exit_code(), message.to_owned())
}

fn error_of(line: &str) -> (u8, String) {
    error_with_env(line, &[])
}

fn printed(line: &str) -> String {
    match read(line, &[]) {
        Ok(Invocation::Print(text)) => text,
        other => panic!("{line}: {other:?}"),
    }
}

fn strings<T: ToString>(urls: &[T]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_match_etcd() {
    let (config, warnings) = run_with_env("", &[]);
    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!((config.name.as_str(), config.data_dir.as_path()), ("default", Path::new("default.etcd")));
    assert_eq!(config.wal_dir, None);

    assert_eq!(strings(&config.listen.client), ["http://localhost:2379"]);
    assert_eq!(config.listen.client[0].address().to_string(), "127.0.0.1:2379");
    assert_eq!(strings(&config.listen.peer), ["http://localhost:2380"]);
    assert!(config.listen.metrics.is_empty());
    assert_eq!(strings(&config.advertise_client_urls), ["http://localhost:2379"]);
    assert_eq!(strings(config.initial_advertise_peer_urls()), ["http://localhost:2380"]);

    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.raft.election_timeout, Duration::from_secs(1));
    assert_eq!((config.raft.snapshot_count, config.raft.snapshot_catchup_entries), (100_000, 5_000));
    assert!(config.raft.pre_vote && config.membership.strict_reconfig_check);
    assert_eq!(config.membership.learners_max, 1);

    assert_eq!(config.limits.quota_bytes, Some(2 << 30));
    assert_eq!((config.limits.txn_ops_max, config.limits.request_bytes_max), (128, 1_572_864));
    assert_eq!(config.limits.concurrent_streams_max, u32::MAX);
    assert_eq!(config.keepalive.min_time, Duration::from_secs(5));
    assert_eq!(config.keepalive.interval, Some(Duration::from_hours(2)));
    assert_eq!(config.keepalive.timeout, Some(Duration::from_secs(20)));

    assert_eq!(config.compaction.auto, AutoCompaction::Off);
    assert_eq!((config.compaction.batch_limit, config.compaction.sleep_interval.as_millis()), (1000, 10));
    let tokens = TokenKind::Simple { lifetime: Duration::from_hours(24) };
    assert_eq!((config.auth.bcrypt_cost, config.auth.tokens), (10, tokens));

    assert_eq!(config.watch_progress_notify_interval, Duration::from_mins(10));
    assert_eq!(config.warning_apply_duration, Duration::from_millis(100));
    assert_eq!(config.warning_unary_request_duration, Duration::from_millis(300));
    assert_eq!((config.value_cache_bytes, config.runtime_threads), (None, None));
    assert!(!config.memory_locked && !config.listen.reuse_port && config.http.gateway);
    assert_eq!((config.http.origins, config.http.hosts), (Origins::SameOrigin, Hosts::Listed(Vec::new())));
    assert_eq!((config.log.format, &config.log.outputs), (Format::Json, &vec![Output::Stderr]));
}

#[test]
fn default_member_and_cluster_ids_match_etcd() {
    let config = run("");
    assert_eq!(config.initial_cluster_state(), ClusterState::New);
    let bootstrap = config.bootstrap().unwrap();
    assert_eq!(bootstrap.member_ids()["default"].to_string(), "8e9e05c52164694d");
}

#[test]
fn typical_single_member_flags_are_accepted() {
    let config = run("--name default --data-dir D --listen-client-urls http://127.0.0.1:1 \
                      --advertise-client-urls http://127.0.0.1:1 --listen-peer-urls http://127.0.0.1:2 \
                      --initial-advertise-peer-urls http://127.0.0.1:2 --initial-cluster default=http://127.0.0.1:2");
    assert_eq!(config.data_dir, PathBuf::from("D"));
    assert_eq!(strings(&config.listen.client), ["http://127.0.0.1:1"]);
    assert_eq!(strings(&config.bootstrap().unwrap().members["default"]), ["http://127.0.0.1:2"]);
}

#[test]
fn go_flag_syntax_is_accepted() {
    for line in ["-name x", "--name x", "-name=x", "--name=x", "--name y --name x"] {
        assert_eq!(run(line).name, "x", "{line}");
    }
    assert_eq!(run("--name x").data_dir, PathBuf::from("x.etcd"));
    assert!(!run("-pre-vote=F --strict-reconfig-check=0").raft.pre_vote);
    assert_eq!(run("--quota-backend-bytes -1").limits.quota_bytes, None);
}

#[test]
fn flag_without_effect_causes_a_warning() {
    let (_, warnings) = run_with_env("--unsafe-no-fsync", &[]);
    assert!(warnings.iter().any(|warning| warning.contains("has no effect")), "{warnings:?}");
}

#[test]
fn response_limit_below_the_request_limit_causes_a_warning() {
    for (size, is_warned) in [("1MiB", true), ("2MiB", false)] {
        let (_, warnings) = run_with_env(&format!("--max-response-bytes {size}"), &[]);
        assert_eq!(
            warnings.iter().any(|warning| warning.contains("cannot be read")),
            is_warned,
            "{warnings:?}"
        );
    }
}

#[test]
fn sizes_and_durations_accept_units() {
    let config = run("--quota-backend-bytes 8GiB --max-request-bytes 10MB --value-cache-bytes 0 \
                      --log-segment-bytes 128MiB --heartbeat-interval 200 --election-timeout 2s \
                      --grpc-keepalive-interval 0 --grpc-keepalive-timeout 0s --snapshot-count 0");

    assert_eq!(config.limits.quota_bytes, Some(8 << 30));
    assert_eq!((config.limits.request_bytes_max, config.value_cache_bytes), (10_000_000, Some(0)));
    assert_eq!(config.raft.log_segment_bytes, 128 << 20);
    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(200));
    assert_eq!(config.raft.election_timeout, Duration::from_secs(2));
    assert_eq!((config.keepalive.interval, config.keepalive.timeout), (None, None));
    assert_eq!(config.raft.snapshot_count, 100_000);
}

#[test]
fn cors_and_host_whitelist_are_parsed_and_validated() {
    let config = run("--cors https://a.example.com,http://b:3000 --host-whitelist Db.example.com,127.0.0.1 \
                      --enable-grpc-gateway=false --socket-reuse-port --experimental-memory-mlock");
    let origins = ["https://a.example.com", "http://b:3000"].map(str::to_owned).to_vec();
    assert_eq!(config.http.origins, Origins::Listed(origins));
    assert!(
        config.http.is_trusted_host("db.example.com:2379") && !config.http.is_trusted_host("example.com")
    );
    assert!(!config.http.gateway && config.listen.reuse_port && config.memory_locked);

    let expected = "invalid value \"example.com\" for --cors: URL scheme must be http or https: example.com; \
                    expected an origin such as http://example.com";
    assert_eq!(error_of("--cors example.com"), (2, expected.to_owned()));

    let expected = "invalid value \"http://a\" for --host-whitelist: invalid host \"http://a\"; \
                    expected a name or address such as db.example.com";
    assert_eq!(error_of("--host-whitelist http://a"), (2, expected.to_owned()));
}

#[test]
fn compaction_retention_depends_on_the_mode() {
    let hours = |hours: u64| AutoCompaction::Periodic(Duration::from_secs(hours * 3600));
    let cases = [
        ("--auto-compaction-retention 5", hours(5)),
        ("--auto-compaction-retention 24h", hours(24)),
        ("--auto-compaction-retention 30m", AutoCompaction::Periodic(Duration::from_mins(30))),
        ("--auto-compaction-retention 0s", AutoCompaction::Off),
        ("--auto-compaction-mode revision --auto-compaction-retention 1000", AutoCompaction::Revision(1000)),
        ("--auto-compaction-mode revision", AutoCompaction::Off),
    ];

    for (line, expected) in cases {
        assert_eq!(run(line).compaction.auto, expected, "{line}");
    }
}

#[test]
fn etcd_log_flags_are_parsed() {
    let log =
        run("--log-level debug --log-format console --log-outputs stdout,/var/log/t.log,stdout --logger zap")
            .log;
    assert_eq!(log.level.to_string(), "debug");
    assert_eq!(log.format, Format::Console);
    assert_eq!(log.outputs, [Output::Stdout, Output::File(PathBuf::from("/var/log/t.log"))]);

    for (name, level) in [("warn", "warn"), ("error", "error"), ("panic", "error"), ("fatal", "error")] {
        assert_eq!(run(&format!("--log-level={name}")).log.level.to_string(), level);
    }
}

/// Variables that `tenure lock` sets for its command must not change the settings of a server that
/// it starts.
#[test]
fn variables_set_by_tenure_lock_are_ignored() {
    let guard = "/_tenure/lock/rolling-restart/holder/1f/2e=7";
    let lock_variables = [
        ("TENURE_NAME", "rolling-restart"),
        ("TENURE_GUARD", guard),
        ("TENURE_TOKEN", "7"),
        ("TENURE_SESSION", "1f"),
        ("TENURE_ENDPOINTS", "127.0.0.1:2379"),
    ];

    let (config, warnings) = run_with_env("", &lock_variables);
    assert_eq!((config.name.as_str(), config.data_dir), ("default", PathBuf::from("default.etcd")));
    assert!(warnings.len() == 1 && warnings[0].contains("this server runs under"), "{warnings:?}");

    let with_member_name =
        [("TENURE_NAME", "m1"), ("TENURE_GUARD", guard), ("TENURE_ENDPOINTS", "127.0.0.1:2379")];
    let (config, warnings) = run_with_env("", &with_member_name);
    assert!(config.name == "m1" && warnings.is_empty(), "{warnings:?}");
}

/// `docker run --env-file` keeps quotes and Windows line endings in the values.
#[test]
fn quoted_or_padded_env_values_are_stripped_or_rejected() {
    for (value, cause) in [
        ("\"/volume\"", "surrounded by quotes"),
        ("/volume\r", "Windows to Unix line endings"),
        ("/volume ", "surrounded by whitespace"),
    ] {
        let (code, message) = error_with_env("", &[("ETCD_DATA_DIR", value)]);
        assert!(code == 2 && message.contains(cause), "{message}");
    }

    let quoted = [
        ("ETCD_LISTEN_CLIENT_URLS", "\"http://127.0.0.1:1\""),
        ("ETCD_ADVERTISE_CLIENT_URLS", "'http://127.0.0.1:1'"),
        ("ETCD_QUOTA_BACKEND_BYTES", "\"8.589934592e+09\""),
        ("ETCD_WAL_DIR", "\"\""),
    ];
    let (config, _) = run_with_env("", &quoted);
    assert_eq!(strings(&config.listen.client), ["http://127.0.0.1:1"]);
    assert_eq!((config.limits.quota_bytes, config.wal_dir), (Some(8 << 30), None));
}

/// Programs that read the log must be able to parse the reason why the server ended.
#[test]
fn fatal_error_is_json_in_a_json_log() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("file");
    std::fs::write(&file, "").unwrap();
    let last_line = |arguments: &[&str]| {
        let mut server = std::process::Command::new(env!("CARGO_BIN_EXE_tenured"));
        let output = server.args(arguments).current_dir(home.path()).output().unwrap();
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap().lines().last().unwrap().to_owned()
    };

    let file_path = file.to_str().unwrap();
    for (arguments, expected) in [
        (["--log-format=json", "--nonsense"].as_slice(), "--nonsense"),
        (&["--heartbeat-interval=0", "--log-format", "json"], "--heartbeat-interval"),
        (&["--data-dir", file_path], "data directory"),
        (&["--data-dir", file_path, "--log-outputs=stdout"], "data directory"),
    ] {
        let line: serde_json::Value = serde_json::from_str(&last_line(arguments)).unwrap();
        assert!(line["level"] == "fatal" && line["msg"].as_str().unwrap().contains(expected), "{line}");
    }

    let plain = last_line(&["--data-dir", file_path, "--log-format=console"]);
    assert!(plain.starts_with("tenured: cannot lock data directory"), "{plain}");
}

#[test]
fn tenure_variables_override_etcd_variables() {
    let (config, warnings) =
        run_with_env("", &[("ETCD_NAME", "e"), ("ETCD_PRE_VOTE", "false"), ("PATH", "/bin")]);
    assert_eq!((config.name.as_str(), config.raft.pre_vote), ("e", false));
    assert!(warnings.is_empty(), "{warnings:?}");

    let (config, warnings) = run_with_env("", &[("ETCD_NAME", "e"), ("TENURE_NAME", "t")]);
    assert_eq!(config.name, "t");
    assert_eq!(warnings, ["ETCD_NAME is not used: TENURE_NAME takes precedence"]);

    let (config, warnings) = run_with_env("--name f", &[("TENURE_NAME", "t"), ("ETCD_NAME", "")]);
    assert_eq!(config.name, "f");
    assert_eq!(warnings, ["TENURE_NAME is not used: --name takes precedence"]);
}

#[test]
fn flag_conflicts_with_its_etcd_variable() {
    let (code, text) = error_with_env("--name f", &[("ETCD_NAME", "f")]);
    assert_eq!(code, 1);
    let expected =
        "conflicting environment variable ETCD_NAME is shadowed by the flag --name; remove one of the two";
    assert_eq!(text, expected);
}

#[test]
fn unknown_variables_cause_a_warning() {
    let environment =
        [("ETCD_VERSION", "v3"), ("ETCD_PORT", "tcp://x"), ("TENURE_NAEM", "x"), ("TENURE_HELP", "true")];
    let (config, warnings) = run_with_env("", &environment);
    assert_eq!(config.name, "default");
    assert_eq!(warnings, ["ignoring unknown environment variables: TENURE_HELP, TENURE_NAEM, ETCD_PORT"]);
}

#[test]
fn unparsable_flags_exit_with_code_2() {
    let cases = [
        ("--nonsense", "flag provided but not defined: --nonsense"),
        ("--data-dri x", "flag provided but not defined: --data-dri; did you mean --data-dir?"),
        ("--max-txn-ops", "flag needs an argument: --max-txn-ops"),
        ("---name x", "bad flag syntax: \"---name\""),
        (
            "gateway start",
            "\"gateway\" is not a valid flag; the subcommands are 'config check' and 'container'",
        ),
        ("--pre-vote yes", "\"yes\" is not a valid flag; to set a boolean, use --pre-vote=yes"),
        ("--pre-vote=yes", "invalid value \"yes\" for --pre-vote: expected true or false"),
        ("--max-txn-ops 0", "invalid value \"0\" for --max-txn-ops: 0 is not in 1..=4294967295"),
        (
            "--max-txn-ops x",
            "invalid value \"x\" for --max-txn-ops: expected a whole number within the allowed range",
        ),
        ("--bcrypt-cost 3", "invalid value \"3\" for --bcrypt-cost: 3 is not in 4..=31"),
        ("--runtime-threads 0", "invalid value \"0\" for --runtime-threads: 0 is not in 1..=256"),
        (
            "--initial-cluster-state foo",
            "invalid value \"foo\" for --initial-cluster-state: expected new or existing or wait",
        ),
        ("--log-format xml", "invalid value \"xml\" for --log-format: expected json or console"),
        (
            "--heartbeat-interval 1x",
            "invalid value \"1x\" for --heartbeat-interval: expected a number of milliseconds such as 100",
        ),
        (
            "--grpc-keepalive-timeout 5",
            "invalid value \"5\" for --grpc-keepalive-timeout: missing unit; use, for example, 5s or 5ms",
        ),
        (
            "--max-request-bytes 1.5XB",
            "invalid value \"1.5XB\" for --max-request-bytes: expected a number of bytes or a size such as 512MB or 2GiB",
        ),
        (
            "--listen-peer-urls localhost:2380",
            "invalid value \"localhost:2380\" for --listen-peer-urls: URL scheme must be http or https: localhost:2380; \
             expected a URL such as http://10.0.0.1:2379",
        ),
        (
            "--advertise-client-urls http://a:1,http://b",
            "invalid value \"http://a:1,http://b\" for --advertise-client-urls: URL address does not have the form \
             \"host:port\": http://b; expected a URL such as http://10.0.0.1:2379",
        ),
        (
            "--listen-client-urls http://example.com:2379",
            "invalid value \"http://example.com:2379\" for --listen-client-urls: expected IP in URL for binding \
             (http://example.com:2379); expected a URL such as http://10.0.0.1:2379",
        ),
        (
            "--listen-metrics-urls=",
            "invalid value \"\" for --listen-metrics-urls: no URL given; expected a URL such as http://10.0.0.1:2379",
        ),
        (
            "--feature-gates X=true",
            "invalid value \"X=true\" for --feature-gates: unrecognized feature gate: \"X\"",
        ),
    ];

    for (line, expected) in cases {
        assert_eq!(error_of(line), (2, expected.to_owned()), "{line}");
    }

    let (code, text) = error_with_env("", &[("ETCD_HEARTBEAT_INTERVAL", "y")]);
    assert_eq!(code, 2);
    assert!(text.starts_with("invalid value \"y\" for ETCD_HEARTBEAT_INTERVAL: "), "{text}");
}

#[test]
fn invalid_settings_exit_with_code_1() {
    let cases = [
        (
            "--listen-client-urls http://127.0.0.1:2379",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            "--heartbeat-interval 300",
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
        ),
        (
            "--election-timeout 60000",
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        ("--heartbeat-interval 0", "--heartbeat-interval must be >0 (set to 0ms)"),
        ("--election-timeout 0", "--election-timeout must be >0 (set to 0ms)"),
        ("--auto-compaction-mode foo", "unknown auto-compaction-mode \"foo\"; expected periodic or revision"),
        ("--auto-compaction-mode=", "undefined auto-compaction-mode; expected periodic or revision"),
        (
            "--auto-compaction-retention foo",
            "error parsing --auto-compaction-retention \"foo\": expected a duration such as 300ms, 5s or 1h30m",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5h",
            "error parsing --auto-compaction-retention \"5h\": revision mode expects a number of revisions, for example 1000",
        ),
        ("--name=", "--name is empty; each member needs a unique name"),
        (
            "--max-request-bytes 64MiB",
            "--log-segment-bytes[67108864] must be from 134217728 (twice --max-request-bytes) to 1073741824",
        ),
        ("--max-request-bytes 0", "--max-request-bytes[0] must be from 1 to 1073741824"),
        ("--logger capnslog", "--logger=capnslog is removed in v3.5; omit --logger"),
        ("--logger foo", "unknown logger option \"foo\"; omit --logger"),
        (
            "--max-feature-level 9",
            "--max-feature-level must be at least 10, got 9; remove it from all members and let the former version \
             raise the level before you upgrade",
        ),
        (
            "--log-level trace",
            "unrecognized level: \"trace\"; --log-level must be debug, info, warn, error, panic or fatal",
        ),
        (
            "--name= --heartbeat-interval 300 --logger foo",
            "--name is empty; each member needs a unique name; 2 more: run 'tenured config check' with the same flags to list all errors",
        ),
        (
            "--config-file /none.yml",
            "cannot read the configuration file /none.yml: unsupported; check --config-file",
        ),
        (
            "--auth-token jwt",
            "--auth-token: jwt needs sign-method=..., such as sign-method=RS256,priv-key=FILE",
        ),
    ];

    for (line, expected) in cases {
        assert_eq!(error_of(line), (1, expected.to_owned()), "{line}");
    }
}

#[test]
fn http_listen_urls_are_added_to_client_urls() {
    let line = "--listen-client-urls http://127.0.0.1:1 --advertise-client-urls http://127.0.0.1:1 \
                --listen-client-http-urls http://127.0.0.1:3 --listen-metrics-urls http://127.0.0.1:4";
    let (config, warnings) = run_with_env(line, &[]);
    assert_eq!(strings(&config.listen.client), ["http://127.0.0.1:1", "http://127.0.0.1:3"]);
    assert_eq!(strings(&config.listen.metrics), ["http://127.0.0.1:4"]);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
}

#[test]
fn version_output_starts_with_etcd_version() {
    let text = printed("--version");
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[0], format!("etcd Version: {}", config::ETCD_COMPATIBILITY_VERSION));
    assert!(lines[1].starts_with("Git SHA: ") && lines[2].starts_with("Go Version: "), "{text}");
    assert!(lines[3].starts_with("Go OS/Arch: "), "{text}");
    assert!(lines[4].starts_with("Tenure Version: ") && lines[5].starts_with("License: "), "{text}");
    assert_eq!(printed("-name x --version"), text);

    let parts: Vec<u32> =
        config::ETCD_COMPATIBILITY_VERSION.split('.').map(|part| part.parse().unwrap()).collect();
    assert_eq!(parts.len(), 3);
}

#[test]
fn only_an_unoptimised_server_says_so() {
    let expected = usize::from(cfg!(debug_assertions));
    assert_eq!(printed("--version").matches("unoptimised build").count(), expected);

    let mut server = tenure_harness::Server::start_program(env!("CARGO_BIN_EXE_tenured").into());
    server.stop();
    assert_eq!(server.log().matches("unoptimised build").count(), expected);
}

#[test]
fn help_is_grouped_and_shows_examples() {
    let help = printed("--help");
    for heading in ["Member:", "Clustering", "Limits:", "HTTP:", "History:", "Logging", "Unsafe", "Examples:"]
    {
        assert!(help.contains(heading), "{heading} is missing in\n{help}");
    }
    assert!(help.contains("--heartbeat-interval <MS>") && help.contains("[default: 100]"), "{help}");
    assert_eq!(printed("-h"), help);
}
