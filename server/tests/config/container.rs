//! Tests the image's defaults, which lose against every source of a user's settings.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use tenure_harness::Launch;

use super::{error_of, error_with_env, run_with_env};

/// Returns the settings that the image's entry point would use in this working directory.
fn settings_in(directory: &Path, line: &str, environment: &[(&str, &str)]) -> BTreeMap<String, String> {
    let output = Command::new(Launch::program_under_test())
        .args(["container", "config", "check"])
        .args(line.split_whitespace())
        .current_dir(directory)
        .env_clear()
        .env("ALLOW_NONE_AUTHENTICATION", "yes")
        .envs(environment.iter().copied())
        .output()
        .unwrap();
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));

    let parse = |line: &str| {
        let (name, value) = line.split_once(" # ")?.0.split_once(':')?;
        Some((name.to_owned(), value.trim().to_owned()))
    };
    String::from_utf8(output.stdout).unwrap().lines().filter_map(parse).collect()
}

fn settings(line: &str, environment: &[(&str, &str)]) -> BTreeMap<String, String> {
    settings_in(Path::new("/"), line, environment)
}

#[test]
fn image_serves_clients_from_its_volume_and_compacts_like_the_packages() {
    let settings = settings("", &[]);
    assert_eq!(settings["listen-client-urls"], "http://0.0.0.0:2379");
    assert_eq!(settings["listen-peer-urls"], "http://localhost:2380");

    let packaged = include_str!("../../packages/tenured.yml");
    for (name, value) in
        packaged.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once(": "))
    {
        assert_eq!(settings[name], value, "{name}");
    }
}

#[test]
fn every_source_wins_over_the_image() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("tenured.yml");
    fs::write(&file, "data-dir: /mine\ncompact-when-full: false\n").unwrap();
    let socket = ("TENURE_HEALTH_SOCKET", "/run/health");

    for settings in [
        settings("--data-dir /mine --compact-when-full=false", &[socket]),
        settings("", &[socket, ("TENURE_DATA_DIR", "/mine"), ("TENURE_COMPACT_WHEN_FULL", "false")]),
        settings("", &[socket, ("ETCD_DATA_DIR", "/mine"), ("ETCD_COMPACT_WHEN_FULL", "false")]),
        settings(&format!("--config-file {}", file.display()), &[socket]),
    ] {
        assert_eq!([&settings["data-dir"], &settings["compact-when-full"]], ["/mine", "false"]);
        assert_eq!(settings["listen-client-urls"], "http://0.0.0.0:2379");
        assert_eq!(settings["health-socket"], "/run/health");
    }
}

#[test]
fn defaults_fit_the_settings_of_the_user() {
    for (line, name, expected) in [
        ("--auto-compaction-mode revision", "auto-compaction-retention", "0"),
        ("--auto-tls", "listen-client-urls", "https://0.0.0.0:2379"),
        ("--listen-client-urls http://0.0.0.0:4001", "advertise-client-urls", "http://localhost:4001"),
        ("--initial-advertise-peer-urls http://a:2380", "listen-peer-urls", "http://0.0.0.0:2380"),
        ("--initial-advertise-peer-urls http://127.0.0.1:2380", "listen-peer-urls", "http://localhost:2380"),
        (
            "--initial-advertise-peer-urls https://a:2380 --peer-auto-tls",
            "listen-peer-urls",
            "https://0.0.0.0:2380",
        ),
    ] {
        assert_eq!(settings(line, &[])[name], expected, "{line}");
    }
}

#[test]
fn data_stays_in_a_working_directory_that_the_user_has_chosen() {
    let home = tempfile::tempdir().unwrap();
    assert_eq!(settings_in(home.path(), "--name a", &[])["data-dir"], "a.etcd");

    // As with a volume that is mounted at /NAME.etcd.
    fs::create_dir(home.path().join("a.etcd")).unwrap();
    let name = home.path().join("a").strip_prefix("/").unwrap().display().to_string();
    assert_eq!(settings(&format!("--name {name}"), &[])["data-dir"], format!("{name}.etcd"));
}

#[test]
fn name_of_a_binary_as_the_first_argument_gets_a_hint() {
    for (line, hint) in [
        ("container etcd --name a", "remove \"etcd\" from the command"),
        ("container /usr/local/bin/etcd", "remove \"/usr/local/bin/etcd\" from the command"),
        ("container lock hello", "--entrypoint tenure"),
        ("container tenure ls", "--entrypoint tenure"),
    ] {
        let (code, text) = error_of(line);
        assert!(code == 2 && text.contains(hint), "{line}: {text}");
    }
}

#[test]
fn image_starts_on_an_empty_directory_only_after_a_choice() {
    let home = tempfile::tempdir().unwrap();
    let line = format!("container --data-dir {}", home.path().display());
    for environment in [&[][..], &[("ALLOW_NONE_AUTHENTICATION", "no")]] {
        let (code, text) = error_with_env(&format!("{line} --auto-tls"), environment);
        assert!(code == 1 && text.contains("ALLOW_NONE_AUTHENTICATION=yes"), "{text}");
    }

    for variable in ["ALLOW_NONE_AUTHENTICATION", "ETCD_ROOT_PASSWORD", "TENURE_ROOT_PASSWORD"] {
        run_with_env(&line, &[(variable, "yes")]);
    }
    for flags in
        ["--listen-client-urls http://0.0.0.0:2379", "--cert-file a --key-file b --trusted-ca-file c"]
    {
        run_with_env(&format!("{line} {flags}"), &[]);
    }
    fs::write(home.path().join("IDENTITY"), "").unwrap();
    run_with_env(&line, &[]);
}

#[test]
fn empty_root_password_is_refused_unless_the_server_may_be_open() {
    let (line, empty) = ("--name a", ("ETCD_ROOT_PASSWORD", ""));
    let (code, text) = error_with_env(line, &[empty]);
    assert!(code == 1 && text.contains("ETCD_ROOT_PASSWORD is empty"), "{text}");

    run_with_env(line, &[empty, ("ALLOW_NONE_AUTHENTICATION", "yes")]);
    run_with_env(line, &[empty, ("TENURE_ROOT_PASSWORD", "secret")]);
}
