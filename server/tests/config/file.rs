//! Tests configuration files written for etcd, and `tenured config check`.

use std::assert_matches;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use tenured::config::{self, AutoCompaction, Config, Invocation, Report};
use tenured::process::logging::Output;

/// A file in the format of etcd's sample, with an operator's changes.
const ETCD_SAMPLE: &str = "\
name: 'infra1'
data-dir: /var/lib/etcd
wal-dir:
snapshot-count: 10000
heartbeat-interval: 200
election-timeout: 2000
quota-backend-bytes: 8589934592
listen-peer-urls: http://10.0.1.10:2380
listen-client-urls: http://10.0.1.10:2379,http://127.0.0.1:2379
max-snapshots: 5
max-wals: 5
cors:
initial-advertise-peer-urls: http://10.0.1.10:2380
advertise-client-urls: http://10.0.1.10:2379
discovery:
discovery-fallback: 'proxy'
initial-cluster: infra1=http://10.0.1.10:2380,infra2=http://10.0.1.11:2380
initial-cluster-token: 'etcd-cluster-1'
initial-cluster-state: 'new'
strict-reconfig-check: false
enable-pprof: true
proxy: 'off'
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  client-cert-auth: false
self-signed-cert-validity: 1
log-level: debug
logger: zap
log-outputs: [stderr, /var/log/etcd.log]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: \"1\"
cipher-suites: [
  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
  TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384
]
tls-min-version: 'TLS1.2'
watch-progress-notify-interval: 5000000000
corrupt-check-time: 1h30m
max-request-bytes: 2MiB
socket-options:
  reuse-port: true
";

fn read(line: &str, environment: &[(&str, &str)], file: &str) -> Result<Invocation, config::Error> {
    let arguments = line.split_whitespace().map(OsString::from);
    let environment = environment.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
    config::read_with_files(arguments, environment, &|path| {
        assert_eq!(path, Path::new("t.yml"));
        Ok(file.as_bytes().to_vec())
    })
}

fn run_with(line: &str, environment: &[(&str, &str)], file: &str) -> (Config, Vec<String>) {
    match read(line, environment, file) {
        Ok(Invocation::Run { config, warnings }) => (*config, warnings),
        other => panic!("{line}: {other:?}"),
    }
}

fn run(file: &str) -> (Config, Vec<String>) {
    run_with("--config-file t.yml", &[], file)
}

fn error_of(file: &str) -> (u8, String) {
    let error = read("--config-file=t.yml", &[], file).err().unwrap_or_else(|| panic!("accepted: {file}"));
    (error.exit_code(), error.to_string().trim_end_matches("; see 'tenured --help'").to_owned())
}

fn check(line: &str, file: &str) -> Report {
    match read(line, &[], file) {
        Ok(Invocation::Check(report)) => report,
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn client_section_does_not_affect_the_peer_port() {
    let (config, warnings) = run("listen-client-urls: https://127.0.0.1:1\n\
        advertise-client-urls: https://a:1\n\
        listen-peer-urls: https://127.0.0.1:2\n\
        client-transport-security:\n  auto-tls: true\n  trusted-ca-file: ca\n  allowed-cn: [app]\n  \
        skip-client-san-verification: true\n\
        peer-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca}\n");

    assert!(config.listen.peer_tls.unwrap().checks_addresses);
    assert_eq!(config.listen.client_tls.unwrap().allowed_names, ["app"]);
    assert!(warnings[0].contains("the addresses of clients are never checked"), "{warnings:?}");
}

#[test]
fn etcd_sample_file_is_parsed() {
    let (config, warnings) = run(ETCD_SAMPLE);

    assert_eq!((config.name.as_str(), config.data_dir.as_path()), ("infra1", Path::new("/var/lib/etcd")));
    assert_eq!(config.wal_dir, None);
    assert_eq!(config.raft.heartbeat_interval, Duration::from_millis(200));
    assert_eq!(config.raft.election_timeout, Duration::from_secs(2));
    assert_eq!(config.raft.snapshot_count, 10_000);
    assert_eq!(config.limits.quota_bytes, Some(8 << 30));
    assert_eq!(config.limits.request_bytes_max, 2 << 20);
    assert_eq!(config.listen.client.len(), 2);
    assert!(config.listen.reuse_port && !config.membership.strict_reconfig_check);
    assert_eq!(config.bootstrap().unwrap().members.len(), 2);
    assert_eq!(config.compaction.auto, AutoCompaction::Periodic(Duration::from_hours(1)));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(config.corrupt_check_time, Duration::from_mins(90));
    assert_eq!(config.log.outputs, [Output::Stderr, Output::File("/var/log/etcd.log".into())]);

    let unused = ["max-snapshots", "max-wals", "enable-pprof"];
    for key in unused {
        let warned = warnings.iter().any(|warning| warning.starts_with("t.yml:") && warning.contains(key));
        assert!(warned, "{key}: {warnings:?}");
    }
}

#[test]
fn config_file_overrides_flags_and_env_with_a_warning() {
    let environment = [("ETCD_DATA_DIR", "d"), ("TENURE_NAME", ""), ("ETCD_VERSION", "v3")];
    let (config, warnings) =
        run_with("--name f --config-file t.yml --pre-vote=false", &environment, "log-level: warn");

    assert_eq!((config.name.as_str(), config.raft.pre_vote), ("default", true));
    assert_eq!(config.data_dir, Path::new("default.etcd"));
    let expected = "as in etcd, settings are read only from the configuration file t.yml; not used: \
                    --name, --pre-vote, ETCD_DATA_DIR";
    assert_eq!(warnings, [expected]);
}

#[test]
fn protection_beside_a_config_file_is_refused_unless_the_file_gives_it() {
    let file = "audit-log: a.log\nlegacy-etcd-auth: true";
    for (flags, environment, origin) in [
        ("--client-cert-auth", None, "--client-cert-auth"),
        ("--audit-log b.log", None, "--audit-log"),
        ("--legacy-etcd-auth=false", None, "--legacy-etcd-auth"),
        ("", Some(("ETCD_PEER_TRUSTED_CA_FILE", "ca.crt")), "ETCD_PEER_TRUSTED_CA_FILE"),
        ("", Some(("TENURE_INITIAL_AUTH", "root-certificate")), "TENURE_INITIAL_AUTH"),
    ] {
        let error = read(&format!("--config-file t.yml {flags}"), environment.as_slice(), file).unwrap_err();
        assert!(error.to_string().starts_with(&format!("{origin} would have no effect beside")), "{error}");
    }

    let line = "--config-file t.yml --audit-log a.log --client-cert-auth=false --cert-file=";
    let (config, _) = run_with(line, &[("ETCD_ROOT_PASSWORD", "made-up")], file);
    assert!(!format!("{config:?}").contains("made-up"));
    assert_eq!(config.auth.root_password.unwrap().password, "made-up");
}

#[test]
fn root_password_is_read_as_editors_save_it_or_refused_without_being_shown() {
    let variable = [("TENURE_ROOT_PASSWORD_FILE", "t.yml")];
    for file in ["made up", "made up\n", "\u{feff}made up\r\n"] {
        assert_eq!(run_with("", &variable, file).0.auth.root_password.unwrap().password, "made up");
    }

    let long = "made up".repeat(11);
    for (environment, file, cause) in [
        (&variable[..], "\n", "is empty"),
        (&variable, "made up\nmade up", "more than one line"),
        (&[("ETCD_ROOT_PASSWORD", "made up\r")], "", "ends with whitespace"),
        (&[("ETCD_ROOT_PASSWORD", &long)], "", "longer than 72 bytes"),
        (&[("ETCD_ROOT_PASSWORD", "made up"), variable[0]], "", "both set"),
    ] {
        let error = read("", environment, file).unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("made up"), "{error}");
    }
}

#[test]
fn feature_level_limit_applies_beside_a_config_file() {
    // An accepted limit may equal the default, so only a refusal shows that the limit was read.
    let by_flag = read("--config-file t.yml --max-feature-level 9", &[], "name: y");
    let by_variable = read("--config-file t.yml", &[("TENURE_MAX_FEATURE_LEVEL", "9")], "name: y");
    for error in [by_flag, by_variable].map(|outcome| outcome.unwrap_err().to_string()) {
        assert!(error.starts_with("--max-feature-level must be at least"), "{error}");
    }

    let (config, warnings) = run_with("--config-file t.yml --max-feature-level 10", &[], "name: y");
    assert_eq!(config.membership.feature_level_max, 10);
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn config_file_can_be_set_by_environment() {
    for variable in ["ETCD_CONFIG_FILE", "TENURE_CONFIG_FILE"] {
        let (config, warnings) = run_with("", &[(variable, "t.yml")], "name: y");
        assert_eq!(config.name, "y");
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    let both = [("ETCD_CONFIG_FILE", "other.yml")];
    assert_eq!(run_with("--config-file t.yml", &both, "name: y").0.name, "y");
}

#[test]
fn default_advertise_url_causes_a_warning() {
    let (config, warnings) = run("listen-client-urls: http://10.0.0.1:2379");
    assert_eq!(config.advertise_client_urls[0].as_str(), "http://localhost:2379");
    assert!(warnings[0].contains("advertising http://localhost:2379"), "{warnings:?}");
}

#[test]
fn config_errors_include_file_line_and_key() {
    let cases = [
        (
            "name: a\nhartbeat-interval: 1\n",
            2,
            "t.yml:2: unknown key hartbeat-interval; did you mean heartbeat-interval?",
        ),
        (
            "name: a\n\nheartbeat-interval: fast\n",
            2,
            "t.yml:3: invalid value \"fast\" for heartbeat-interval: expected a number of milliseconds such as 100",
        ),
        (
            "peer-transport-security:\n  auto-tls: maybe\n",
            2,
            "t.yml:2: invalid value \"maybe\" for peer-transport-security.auto-tls: expected true or false",
        ),
        (
            "grpc-keepalive-timeout: -5\n",
            2,
            "t.yml:1: invalid value \"-5\" for grpc-keepalive-timeout: the duration must not be negative",
        ),
        ("config-file: other.yml\n", 2, "t.yml:1: unknown key config-file; keys are the names of flags"),
        ("version: true\n", 2, "t.yml:1: unknown key version; keys are the names of flags"),
        (
            "election-timeout: 60000\n",
            1,
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        (
            "nam: a\nname: [b]\n",
            2,
            "t.yml:1: unknown key nam; did you mean name?; 1 more: run 'tenured config check' with the same flags to list all errors",
        ),
    ];

    for (file, code, expected) in cases {
        assert_eq!(error_of(file), (code, expected.to_owned()), "{file}");
    }
}

#[test]
fn binary_or_oversized_file_is_rejected() {
    let error_for = |bytes: Vec<u8>| {
        let arguments = ["--config-file", "t.yml"].map(OsString::from);
        config::read_with_files(arguments, [], &|_| Ok(bytes.clone())).unwrap_err().to_string()
    };
    assert!(error_for(vec![0xff, 0xd8]).contains("t.yml: the file is not UTF-8"));
    assert!(
        error_for(vec![b'#'; (1 << 20) + 1]).contains("1048577 bytes, which exceeds the limit of 1048576")
    );
}

/// Editors on Windows write a byte-order mark, or save the file as UTF-16.
#[test]
fn utf8_with_bom_and_utf16_files_are_accepted() {
    let utf16 =
        |bytes: fn(u16) -> [u8; 2]| "\u{feff}name: y\r\n".encode_utf16().flat_map(bytes).collect::<Vec<u8>>();

    for bytes in [
        "\u{feff}name: y\r\n".as_bytes().to_vec(),
        "\u{feff}{\"name\": \"y\"}".as_bytes().to_vec(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ] {
        let arguments = ["--config-file", "t.yml"].map(OsString::from);
        match config::read_with_files(arguments, [], &|_| Ok(bytes.clone())) {
            Ok(Invocation::Run { config, .. }) => assert_eq!(config.name, "y"),
            other => panic!("{bytes:?}: {other:?}"),
        }
    }
}

#[test]
fn empty_config_file_causes_a_warning() {
    for empty in ["", "# name: a\n", "---\n", "{}", "name:\n"] {
        let (config, warnings) = run(empty);
        assert_eq!(config.name, "default");
        assert!(
            warnings.iter().any(|warning| warning.contains("t.yml sets nothing")),
            "{empty:?}: {warnings:?}"
        );
    }
}

/// Templates and other programs write numbers and booleans in different notations.
#[test]
fn yaml_number_and_boolean_notations_are_accepted() {
    let (config, warnings) = run(
        "quota-backend-bytes: 8.589934592e+09\nmax-request-bytes: \"1.572864e+06\"\n\
                                  snapshot-count: 1e+04\nmax-txn-ops: 256.0\ncorrupt-check-time: 6e+11\n\
                                  auto-compaction-retention: 1e+00\npre-vote: 'no'\nstrict-reconfig-check: FALSE\n",
    );

    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!((config.limits.quota_bytes, config.limits.request_bytes_max), (Some(8 << 30), 1_572_864));
    assert_eq!((config.raft.snapshot_count, config.limits.txn_ops_max), (10_000, 256));
    assert_eq!(config.corrupt_check_time, Duration::from_mins(10));
    assert_eq!(config.compaction.auto, AutoCompaction::Periodic(Duration::from_hours(1)));
    assert!(!config.raft.pre_vote && !config.membership.strict_reconfig_check);

    let error = error_of("max-txn-ops: 256.5\n");
    assert!(error.0 == 2 && error.1.contains("whole number"), "{error:?}");
}

#[test]
fn config_check_prints_values_and_their_sources() {
    let report = check("config check t.yml", ETCD_SAMPLE);
    assert_eq!(report.exit_code, 0, "{report:?}");
    assert!(report.diagnostics.iter().all(|remark| remark.starts_with("warning: ")), "{report:?}");

    let line = |key: &str| {
        let found = report.settings.lines().find(|line| line.starts_with(&format!("{key}: ")));
        found
            .unwrap_or_else(|| panic!("no {key} in\n{}", report.settings))
            .split_whitespace()
            .collect::<Vec<_>>()
    };
    assert_eq!(line("name"), ["name:", "infra1", "#", "t.yml:1"]);
    assert_eq!(line("pre-vote"), ["pre-vote:", "true", "#", "default"]);
    assert_eq!(line("cors"), ["cors:", "#", "default"]);
    assert_eq!(line("wal-dir"), ["wal-dir:", "#", "default"]);
    assert_eq!(line("socket-reuse-port"), ["socket-reuse-port:", "true", "#", "t.yml:48"]);
}

#[test]
fn config_check_output_is_an_equivalent_config_file() {
    let first = check("config check t.yml", ETCD_SAMPLE).settings;
    let (config, warnings) = run(&first);
    assert!(warnings.is_empty(), "{warnings:?}");
    assert_eq!(format!("{config:?}"), format!("{:?}", run(ETCD_SAMPLE).0));

    let values = |text: &str| -> Vec<String> {
        text.lines().map(|line| line.split(" # ").next().unwrap().trim_end().to_owned()).collect()
    };
    assert_eq!(values(&check("config check t.yml", &first).settings), values(&first));
}

#[test]
fn config_check_accepts_flags() {
    let report = check("config check --name x --quota-backend-bytes=2GiB -pre-vote=false", "");
    assert_eq!((report.exit_code, report.diagnostics.as_slice()), (0, &[] as &[String]));

    for (key, value, origin) in [
        ("name", "x", "--name"),
        ("data-dir", "x.etcd", "default"),
        ("quota-backend-bytes", "2147483648", "--quota-backend-bytes"),
        ("initial-cluster", "x=http://localhost:2380", "default"),
    ] {
        let expected = format!("{:<80} # {origin}", format!("{key}: {value}"));
        assert!(report.settings.lines().any(|line| line == expected), "{expected}\n{}", report.settings);
    }
}

#[test]
fn config_check_omits_errors_that_the_default_of_an_invalid_flag_causes() {
    for (valid, invalid) in [
        ("--listen-client-urls http://127.0.0.1:2379", "--advertise-client-urls"),
        ("--heartbeat-interval 300", "--election-timeout"),
        ("--election-timeout 100", "--heartbeat-interval"),
        ("--log-segment-bytes 1MiB", "--max-request-bytes"),
        ("--request-budget-bytes 11MiB", "--max-request-bytes"),
        ("--cert-file c --key-file k --trusted-ca-file a", "--listen-client-urls"),
        ("--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a", "--listen-peer-urls"),
    ] {
        let with_default = check(&format!("config check {valid}"), "");
        assert_eq!(with_default.exit_code, 1, "{with_default:?}");

        let report = check(&format!("config check {valid} {invalid} x"), "");
        let errors: Vec<_> = report.diagnostics.iter().filter(|line| line.starts_with("error: ")).collect();
        assert_matches!(errors[..], [only] if only.starts_with("error: invalid value"), "{report:?}");
    }
}

#[test]
fn config_check_reports_all_errors() {
    let file = "nme: a\nheartbeat-interval: x\nname: ''\nlogger: capnslog\nclient-transport-security: {auto-tls: c}\n\
                auto-compaction-mode: never\nmax-txn-ops: 0\n";
    let report = check("config check t.yml", file);
    assert_eq!((report.exit_code, report.settings.as_str()), (2, ""));

    let expected = [
        "error: t.yml:1: unknown key nme; did you mean name?",
        "error: t.yml:5: invalid value \"c\" for client-transport-security.auto-tls",
        "error: t.yml:2: invalid value \"x\" for heartbeat-interval: ",
        "error: t.yml:7: invalid value \"0\" for max-txn-ops: ",
        "error: unknown auto-compaction-mode \"never\"",
        "error: --logger=capnslog is removed",
    ];
    assert_eq!(report.diagnostics.len(), expected.len(), "{report:?}");
    for (remark, expected) in report.diagnostics.iter().zip(expected) {
        assert!(remark.starts_with(expected), "{remark}");
    }

    let several = check("config check --name= --logger foo --auto-compaction-mode never --log-level x", "");
    assert_eq!((several.exit_code, several.diagnostics.len()), (1, 4), "{several:?}");

    let contradiction = check("config check --initial-cluster b=http://localhost:2380", "");
    assert!(contradiction.diagnostics[0].starts_with("error: the first start of this member would fail: "));
    assert_eq!(contradiction.exit_code, 1);
}

#[test]
fn invalid_config_subcommand_prints_usage() {
    for line in ["config", "config chek", "config --name x"] {
        let error = read(line, &[], "").unwrap_err().to_string();
        assert!(error.starts_with("usage: tenured config check [FILE] [flags]"), "{error}");
    }
    assert_matches!(read("config check --help", &[], ""), Ok(Invocation::Print(_)));
}
