//! Tests `tenure render`: what it writes, and how it catches up after failures.

use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tenure_harness::http;
use tenure_proto::etcdserverpb::PutRequest;

use crate::fixture::running::{Running, until};
use crate::fixture::{Cluster, bytes, children, free_ports, run_err, run_ok};

/// A member, and a directory for templates and their output.
struct Setup {
    cluster: Cluster,
    endpoint: String,
    home: TempDir,
}

impl Setup {
    fn start() -> Setup {
        let home = tempfile::tempdir().unwrap();
        let cluster = Cluster::start_ready(&home.path().join("data"), 1, free_ports(1));
        Setup { endpoint: cluster.endpoint(0), cluster, home }
    }

    fn path(&self, name: &str) -> String {
        self.home.path().join(name).to_str().unwrap().to_owned()
    }

    /// Writes the template for the file `name`, and returns the argument that names both.
    fn template(&self, name: &str, source: impl AsRef<[u8]>) -> String {
        let template = self.path(&format!("{name}.tpl"));
        fs::write(&template, source).unwrap();
        format!("{template}={}", self.path(name))
    }

    fn args<'a>(&'a self, args: &[&'a str]) -> Vec<&'a str> {
        [&["--endpoints", &self.endpoint], args].concat()
    }

    fn run(&self, args: &[&str]) -> String {
        run_ok(&self.args(args))
    }

    fn port(&self) -> u16 {
        self.endpoint.rsplit(':').next().unwrap().parse().unwrap()
    }

    /// Returns the number of calls of a gRPC method that the member has received.
    fn calls(&self, method: &str) -> usize {
        let (_, metrics) = http::get(self.port(), "/metrics");
        let label = format!("grpc_method=\"{method}\"");
        let line = metrics
            .lines()
            .find(|line| line.starts_with("grpc_server_started_total") && line.contains(&label));
        line.unwrap().rsplit(' ').next().unwrap().parse().unwrap()
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    fn wait_for(&self, name: &str, content: &str) {
        until(&format!("{name} contains {content:?}"), || self.read(name) == content);
    }
}

#[test]
fn once_writes_only_changed_files_and_keeps_them_on_errors() {
    let setup = Setup::start();
    let pair =
        setup.template("app", "{% for k, v in keys('app/') | items %}\n{{ k }}={{ v }}\r\n{% endfor %}\n");
    setup.run(&["put", "app/colour", "red"]);

    assert_eq!(setup.run(&["render", "--dry-run", &pair, "--", "false"]), "colour=red\r\n");
    assert!(!fs::exists(setup.path("app")).unwrap());
    assert_eq!(setup.run(&["render", "--once", &pair]), format!("wrote {}\n", setup.path("app")));
    assert_eq!(setup.run(&["render", "--once", &pair]), "", "nothing has changed");

    setup.template("app", "{{ key('app/size') }}");
    let (code, stderr) = run_err(&setup.args(&["render", "--once", &pair]));
    assert!(code == 1 && stderr.contains("line 1") && stderr.contains("default("), "{stderr}");
    assert_eq!(setup.read("app"), "colour=red\r\n");

    let (_, stderr) = run_err(&setup.args(&["render", "--once", &pair, &pair]));
    assert!(stderr.contains("another template's output"), "{stderr}");
}

#[tokio::test]
async fn output_keeps_bytes_mode_and_links() {
    let setup = Setup::start();
    let put = PutRequest { key: bytes("city"), value: b"Z\xfcrich".to_vec().into(), ..PutRequest::default() };
    setup.cluster.clients()[0].kv.put(put).await.unwrap();
    let pair = setup.template("link", b"\xe9={{ key('city') }}");
    symlink("real", setup.path("link")).unwrap();

    setup.run(&["render", "--once", &pair]);
    assert_eq!(fs::read(setup.path("real")).unwrap(), b"\xe9=Z\xfcrich");

    // Only root can give the file away; for other users the owner stays their own.
    let _ = std::os::unix::fs::chown(setup.path("real"), Some(65_534), Some(65_534));
    fs::set_permissions(setup.path("real"), Permissions::from_mode(0o640)).unwrap();
    let attributes = || fs::metadata(setup.path("real")).map(|file| (file.uid(), file.gid(), file.mode()));
    let before = attributes().unwrap();
    setup.template("link", "new");
    setup.run(&["render", "--once", &pair]);
    assert_eq!((setup.read("real").as_str(), attributes().unwrap()), ("new", before));
    assert!(fs::symlink_metadata(setup.path("link")).unwrap().is_symlink());

    let to_stdout = format!("{}=/dev/stdout", setup.path("link.tpl"));
    assert_eq!(setup.run(&["render", "--once", &to_stdout]), "new");
}

#[test]
fn failed_check_keeps_the_old_file_until_it_passes() {
    let setup = Setup::start();
    let pair = setup.template("app", "{{ key('a') }}");
    fs::write(setup.path("app"), "old").unwrap();
    setup.run(&["put", "a", "new"]);

    let (_, stderr) = run_err(&setup.args(&["render", "--once", &pair, "--check", "grep -q old"]));
    assert!(stderr.contains("was not replaced"), "{stderr}");
    let awk = r#"awk '$1 == "new" { exit 1 }'"#;
    assert!(
        run_err(&setup.args(&["render", "--once", &pair, "--check", awk])).1.contains("was not replaced")
    );
    let hanging = ["render", "--once", &pair, "--check", "sleep 600; : $1", "--timeout", "100ms"];
    let (_, stderr) = run_err(&setup.args(&hanging));
    assert!(stderr.contains("did not finish"), "{stderr}");
    assert_eq!(setup.read("app"), "old");

    let check = format!("cp \"$1\" {}; test -e {}", setup.path("checked"), setup.path("allow"));
    let _renderer = Running::start(&setup.args(&["render", &pair, "--check", &check]));
    setup.wait_for("checked", "new");
    assert_eq!(setup.read("app"), "old");
    File::create(setup.path("allow")).unwrap();
    setup.wait_for("app", "new");
}

#[test]
fn failed_reload_is_retried_by_this_run_and_by_the_next() {
    let setup = Setup::start();
    let pair = setup.template("app", "{{ key('a') }}");
    let broken = setup.template("other", "{{ key('missing') }}");
    let reload = format!("cd {}; echo >tried; test -e allow && cp app loaded", setup.path(""));

    setup.run(&["put", "a", "1"]);
    run_err(&setup.args(&["render", "--once", &pair, "--", "false"]));
    setup.run(&["render", "--once", &pair, "--", "cp", &setup.path("app"), &setup.path("loaded")]);
    assert_eq!(setup.read("loaded"), "1", "the second run reloads although the file is unchanged");
    setup.run(&["render", "--once", &pair, "--", "false"]);

    setup.run(&["put", "a", "2"]);
    let _renderer = Running::start(&setup.args(&["render", &broken, &pair, "--", "sh", "-c", &reload]));
    setup.wait_for("tried", "\n");
    File::create(setup.path("allow")).unwrap();
    setup.wait_for("loaded", "2");
}

#[test]
#[cfg(target_os = "linux")]
#[ignore = "takes too long for the default run"]
fn hanging_reload_is_killed_with_its_children_after_a_minute() {
    let setup = Setup::start();
    let pair = setup.template("app", "text");
    let reload = "sleep 600 & wait";

    let started = std::time::Instant::now();
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    // The output ends only when the child, which has inherited it, has ended too.
    let output = command.args(setup.args(&["render", "--once", &pair, "--", "sh", "-c", reload])).output();
    let output = output.unwrap();

    assert!(started.elapsed().as_secs() < 600, "the child has outlived the command");
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("sh did not finish within 1m"), "{output:?}");
}

#[test]
#[cfg(target_os = "linux")]
fn half_written_template_is_not_rendered() {
    let setup = Setup::start();
    let pair = setup.template("app", "old");
    let record = format!("cat {0} >> {0}.all", setup.path("app"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(setup.args(&["render", &pair, "--", "sh", "-c", &record]));
    let _renderer = Running::spawn(command.stderr(File::create(setup.path("log")).unwrap()));
    setup.wait_for("app.all", "old");

    let mut template = File::create(setup.path("app.tpl")).unwrap();
    template.write_all(b",first").unwrap();
    until("the change is noticed", || setup.read("log").contains("writing") || setup.read("app") != "old");
    template.write_all(b" and second").unwrap();
    drop(template);

    until("the template is rendered", || setup.read("app.all").ends_with("second"));
    assert_eq!(setup.read("app.all"), "old,first and second");
}

#[test]
#[ignore = "takes too long for the default run"]
fn files_follow_values_services_templates_and_local_damage() {
    let setup = Setup::start();
    let source = "{% for n in range(100) %}{{ key('k/' ~ n) | default('') }}{% endfor %}\
                  {% for s in services() %}{{ s }}={{ service(s) | map(attribute='address') | join }}{% endfor %}.";
    let pair = setup.template("app", source);
    let renderer = Running::start(&setup.args(&["render", &pair]));
    setup.wait_for("app", ".");

    setup.run(&["put", "k/99", "x "]);
    setup.wait_for("app", "x .");
    let register = ["register", "web", "--host", "::1", "--port", "80", "--", "sleep", "600"];
    let _instance = Running::start(&setup.args(&register));
    setup.wait_for("app", "x web=[::1]:80.");

    renderer.signal(Signal::HUP);
    setup.template("app", "{{ key('k/99') }}");
    setup.wait_for("app", "x ");
    fs::remove_file(setup.path("app")).unwrap();
    setup.wait_for("app", "x ");
}

#[test]
#[ignore = "takes too long for the default run"]
fn outage_is_reported_and_files_catch_up_afterwards() {
    let mut setup = Setup::start();
    let pair = setup.template("app", "{{ key('a') }}");
    setup.run(&["put", "a", "old"]);
    let mut command = Command::new(env!("CARGO_BIN_EXE_tenure"));
    command.args(setup.args(&["render", &pair])).stdout(Stdio::null());
    let _renderer = Running::spawn(command.stderr(File::create(setup.path("stderr")).unwrap()));
    setup.wait_for("app", "old");

    let port = setup.cluster.port;
    setup.cluster.stop();
    let stderr = setup.home.path().join("stderr");
    until("the outage is reported", || fs::read_to_string(&stderr).unwrap().contains("retrying"));

    setup.cluster = Cluster::start_ready(&setup.home.path().join("data"), 1, port);
    assert_eq!(setup.read("app"), "old");
    setup.run(&["put", "a", "new"]);
    setup.wait_for("app", "new");
    until("the recovery is reported", || setup.read("stderr").contains("up to date again"));
}

#[test]
fn check_can_execute_a_rendered_script() {
    let setup = Setup::start();
    let pair = setup.template("script", "#!/bin/sh\nexit 0\n");
    fs::write(setup.path("script"), "").unwrap();
    fs::set_permissions(setup.path("script"), Permissions::from_mode(0o750)).unwrap();

    setup.run(&["render", "--once", &pair, "--check", r#""$1""#]);
    assert_eq!(setup.read("script"), "#!/bin/sh\nexit 0\n");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn orphan_of_a_hook_is_adopted_and_reaped() {
    let setup = Setup::start();
    let template = setup.template("out", "text");
    let script = format!("sleep 120 & echo $! > {}", setup.path("pid"));
    let rendering = Running::start(&setup.args(&["render", &template, "--", "sh", "-c", &script]));

    until("the hook has run", || setup.read("pid").ends_with('\n'));
    let orphan = Pid::from_raw(setup.read("pid").trim().parse().unwrap()).unwrap();
    until("the orphan is adopted", || children(rendering.pid()) == [orphan]);
    kill_process(orphan, Signal::KILL).unwrap();
    until("the orphan is reaped", || children(rendering.pid()).is_empty());
}

#[test]
fn listed_services_are_read_with_a_few_calls() {
    let setup = Setup::start();
    let ids: Vec<String> = (10..30).map(|number| number.to_string()).collect();
    for id in &ids {
        let registration = serde_json::json!({ "registration": {
            "service": format!("s{id}"), "id": id, "incarnation": 1, "ttl_s": 600,
            "endpoints": [{ "host": "127.0.0.1", "port": 80 }],
        }});
        http::post(setup.port(), "/v1/registry/register", &registration.to_string());
    }

    let source =
        "{% for name in services() %}{% for one in service(name) %}{{ one.id }}{% endfor %}{% endfor %}";
    assert_eq!(setup.run(&["render", "--dry-run", &setup.template("all", source)]), ids.concat());
    assert_eq!(setup.calls("Lookup"), 5);
}

#[test]
fn template_with_more_keys_than_watches_follows_each_of_them() {
    let setup = Setup::start();
    let pair =
        setup.template("many", "{% for n in range(100) %}{{ key('k' ~ n) | default('') }}{% endfor %}.");
    let _render = Running::start(&setup.args(&["render", &pair]));
    setup.wait_for("many", ".");

    for (key, content) in [("k0", "x."), ("k5-unused", "x."), ("k99", "xx.")] {
        setup.run(&["put", key, "x"]);
        setup.wait_for("many", content);
    }
}
