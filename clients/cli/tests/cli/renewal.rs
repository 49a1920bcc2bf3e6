//! Tests a bundle's later years: editing its settings, renewing its certificates, and rotating its CA.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tempfile::TempDir;
use tenure_harness::{eventually, free_ports};
use time::{Duration, OffsetDateTime};

use crate::fixture::single::printed;
use crate::fixture::{TIMEOUT, tenure};
use crate::secured::Member;

/// A bundle in the directory `bundle`, beside which its member `m` can run in `host`.
struct Bundle {
    home: TempDir,
    port: u16,
}

impl Bundle {
    fn new(flags: &str) -> Bundle {
        Bundle::prepared(flags, |_| {})
    }

    /// Calls `prepare` before the first run, when the bundle's directory is empty.
    fn prepared(flags: &str, prepare: impl FnOnce(&Bundle)) -> Bundle {
        let bundle = Bundle { home: tempfile::tempdir().unwrap(), port: free_ports(&[0, 1, 2]) };
        fs::create_dir(bundle.path("bundle")).unwrap();
        prepare(&bundle);

        let hosts = format!("--hosts m=127.0.0.1:{}", bundle.port);
        bundle.secure_ok(&format!("--bundle {hosts} --installed-in . --data-dir data {flags}"));
        bundle
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path("bundle").join(name)).unwrap()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path("bundle").join(name), text).unwrap();
    }

    fn replace(&self, name: &str, from: &str, to: &str) {
        assert!(self.read(name).contains(from), "{name} lacks {from}");
        self.write(name, &self.read(name).replace(from, to));
    }

    /// Writes a CA that expires in this many hours.
    fn write_ca(&self, key: &KeyPair, hours: i64) {
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        parameters.not_after = OffsetDateTime::from(std::time::SystemTime::now()) + Duration::hours(hours);
        self.write("ca.crt", &parameters.self_signed(key).unwrap().pem());
        self.write("ca.key", &key.serialize_pem());
    }

    fn add_host(&self) -> String {
        self.secure_ok(&format!("--hosts m=127.0.0.1:{},n=n.test", self.port))
    }

    fn secure(&self, flags: &str) -> Output {
        let line = format!("secure --out {} {flags}", self.path("bundle").display());
        tenure(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn secure_ok(&self, flags: &str) -> String {
        let output = self.secure(flags);
        assert!(output.status.success(), "{flags}: {}", printed(&output));
        printed(&output)
    }

    /// Starts the member as a new cluster.
    fn start(&self) -> Member {
        self.install();
        let config = self.read("m/tenured.yml").replace("state: wait", "state: new");
        fs::write(self.path("host/tenured.yml"), config).unwrap();

        let member = Member::start(&self.path("host"));
        self.wait_until_admitted("bundle", true);
        member
    }

    fn install(&self) {
        copy_files(&self.path("bundle/m"), &self.path("host"));
    }

    /// Runs `tenure` with a user's files in `directory`, and the bundle's current CA file.
    fn run_as(&self, directory: &str, user: &str, line: &str) -> Output {
        let stem = self.path(directory).join(user);
        let line = format!(
            "--endpoints https://127.0.0.1:{} --cacert {} --cert {2}.crt --key {2}.key {line}",
            self.port,
            self.path("bundle/ca.crt").display(),
            stem.display()
        );
        tenure(&line.split_whitespace().collect::<Vec<_>>())
    }

    fn wait_until_admitted(&self, directory: &str, expected: bool) {
        let is_admitted = || self.run_as(directory, "root", "put key value").status.success();
        eventually(&format!("{directory}: {expected}"), TIMEOUT, || {
            (is_admitted() == expected).then_some(())
        });
    }
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap).filter(|entry| entry.path().is_file()) {
        fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

#[test]
fn one_run_renews_what_is_near_its_end_and_says_where_it_goes() {
    let bundle = Bundle::new("--days 2 --users patroni");
    bundle.secure_ok("--users young --days 2");
    assert!(!bundle.secure_ok("").contains("renewed"), "a renewal would gain nothing");

    let text = bundle.secure_ok("--days 365");
    assert_eq!(text.matches("renewed ").count(), 5, "{text}");
    assert!(text.contains("every client that acts as patroni") && text.contains("sudo m/install"), "{text}");
    assert_eq!(bundle.read("m/backup.crt"), bundle.read("backup.crt"));
    assert!(!bundle.secure_ok("--days 1000").contains("renewed"), "none is near its end");
}

#[test]
fn added_host_gets_the_options_of_the_earlier_ones() {
    let bundle = Bundle::new("--names balancer.test --metrics-protected-names");
    let hosts = format!("--hosts m=127.0.0.1:{},n=n.test", bundle.port);
    bundle.secure_ok(&hosts);

    let config = bundle.read("n/tenured.yml");
    assert!(config.contains("\"./ca.crt\"") && config.contains("metrics-protected-names: true"), "{config}");
    for file in ["m/server.crt", "m/server.key", "n/server.crt", "n/server.key"] {
        fs::remove_file(bundle.path("bundle").join(file)).unwrap();
    }
    bundle.secure_ok("");
    // This verifies the names of all certificates.
    bundle.secure_ok(&format!("{hosts} --names balancer.test"));

    assert!(printed(&bundle.secure("--names other.test")).contains("will lack balancer.test"));

    fs::remove_dir_all(bundle.path("bundle/n")).unwrap();
    assert!(printed(&bundle.secure("")).contains("pass all members in --hosts"));
}

#[test]
fn rotation_never_cuts_a_member_off_and_retires_the_old_root() {
    let bundle = Bundle::new("");
    let _member = bundle.start();
    copy_files(&bundle.path("bundle"), &bundle.path("old"));
    let refuses = |step: &str, cause: &str| {
        let before = [bundle.read("ca.crt"), bundle.read("root.crt")];
        let output = bundle.secure(&format!("--rotate-ca {step}"));
        assert!(!output.status.success() && printed(&output).contains(cause), "{}", printed(&output));
        assert_eq!([bundle.read("ca.crt"), bundle.read("root.crt")], before);
    };
    // A member reads its files again within a second.
    let take = |step: &str| {
        eventually(step, TIMEOUT, || {
            bundle.secure(&format!("--rotate-ca {step}")).status.success().then_some(())
        });
    };

    refuses("issue", "--rotate-ca trust` first");
    take("trust");
    take("trust");
    assert_eq!(bundle.read("m/ca.crt").matches("BEGIN").count(), 2);
    refuses("retire", "--rotate-ca issue` first");
    refuses("issue", "m lacks the step `trust`");

    bundle.install();
    take("issue");
    refuses("retire", "m lacks the step `issue`");

    bundle.install();
    take("retire");
    bundle.wait_until_admitted("old", true);
    bundle.install();
    bundle.wait_until_admitted("old", false);
    bundle.wait_until_admitted("bundle", true);
}

#[test]
fn expired_ca_is_replaced_in_one_update_of_a_running_member() {
    let key = KeyPair::generate().unwrap();
    let bundle = Bundle::prepared("--users app", |bundle| bundle.write_ca(&key, 48));
    let _member = bundle.start();
    bundle.write_ca(&key, -1);
    bundle.write("m/ca.crt", &bundle.read("ca.crt"));
    bundle.install();
    bundle.wait_until_admitted("bundle", false);

    for flags in ["", "--rotate-ca issue", "--rotate-ca retire"] {
        let output = bundle.secure(flags);
        assert!(!output.status.success() && printed(&output).contains("--rotate-ca trust"), "{output:?}");
    }
    let text = bundle.secure_ok("--rotate-ca trust");
    assert!(text.contains("every client that acts as app") && text.contains("--rotate-ca retire"), "{text}");
    bundle.install();
    bundle.wait_until_admitted("bundle", true);

    assert!(!bundle.secure_ok("--rotate-ca issue").contains("renewed"));
    bundle.secure_ok("--rotate-ca retire");
    assert_eq!(bundle.read("m/ca.crt").matches("BEGIN").count(), 1);
}

#[test]
fn lifetime_that_the_old_ca_cut_short_is_not_inherited() {
    let bundle = Bundle::prepared("", |bundle| bundle.write_ca(&KeyPair::generate().unwrap(), 48));
    bundle.secure_ok("--rotate-ca trust");
    assert!(bundle.secure_ok("--rotate-ca issue").contains("renewed"));
    assert!(!bundle.secure_ok("--days 365").contains("renewed"), "none is near its end");
}

#[test]
fn edited_settings_last_and_reach_new_hosts() {
    // Version 0.5.0 left this file beside the hosts' directories.
    let bundle = Bundle::prepared("--backup-to old:bucket", |bundle| bundle.write("rclone.conf", "[old]\n"));
    bundle.replace("m/backup.env", "old:bucket", "'new:a b'");
    bundle.replace("m/backup.env", "./rclone.conf", "/etc/rclone.conf");
    bundle.replace("m/rclone.conf", "old", "new");
    bundle.replace("prometheus.yml", "15s", "20s");
    bundle.write("admin.env", &(bundle.read("admin.env") + "export EDITOR=vi\n"));

    let read_all =
        || ["m/backup.env", "m/rclone.conf", "prometheus.yml", "admin.env"].map(|name| bundle.read(name));
    let edited = read_all();
    let text = bundle.secure_ok("");
    assert!(
        text.contains("No host's directory has changed") && text.contains("rclone.conf is ignored"),
        "{text}"
    );
    assert_eq!(read_all(), edited);

    bundle.add_host();
    assert_eq!(bundle.read("n/backup.env"), bundle.read("m/backup.env"));
    assert_eq!(bundle.read("n/rclone.conf"), "[new]\n");
    let last = format!(":{}\"", bundle.port + 2);
    assert_eq!(bundle.read("prometheus.yml"), edited[2].replace(&last, &format!("{last}, \"n.test:2381\"")));

    // A recovery may replace all hosts.
    for host in ["bundle/m", "bundle/n"] {
        fs::remove_dir_all(bundle.path(host)).unwrap();
    }
    assert!(bundle.secure_ok("--hosts o=o.test").contains("as at the last run"));
    assert!(bundle.read("o/backup.env").contains("BACKUP_TO=\"new:a b\"\n"));
    assert_eq!(bundle.read("o/rclone.conf"), "[new]\n");
    assert!(bundle.read("prometheus.yml").contains("[\"o.test:2381\"]"));
}

#[test]
fn setting_is_never_replaced_or_left_outdated_silently() {
    let bundle = Bundle::new("--backup-to old:bucket");
    bundle.write("m/backup.env", &(bundle.read("m/backup.env") + "BACKUP_TO=/mnt\nTENURE_ENDPOINTS=other\n"));
    let text =
        bundle.secure_ok(&format!("--bundle --hosts m=127.0.0.1:{} --backup-to new:bucket", bundle.port));
    assert!(text.contains("replaces BACKUP_TO") && text.contains("TENURE_ENDPOINTS in"), "{text}");
    assert!(!bundle.read("m/backup.env").contains("/mnt"));

    bundle.replace("prometheus.yml", "targets: [\"127", "targets:\n          [\"127");
    let edited = bundle.read("prometheus.yml");
    for text in [bundle.add_host(), bundle.secure_ok("")] {
        assert!(text.contains("prometheus.yml were edited") && text.contains("n.test:2381"), "{text}");
    }
    assert_eq!(bundle.read("prometheus.yml"), edited);
}

#[test]
fn doctor_names_a_caller_whose_certificate_expires() {
    let bundle = Bundle::new("");
    let _member = bundle.start();
    bundle.secure_ok("--users patroni --days 10");
    let is_reported = || {
        let text = printed(&bundle.run_as("bundle", "root", "doctor"));
        text.lines().any(|line| line.contains("certificate-expiry") && line.contains("\"patroni\""))
    };
    assert!(!is_reported());

    bundle.run_as("bundle", "patroni", "whoami");
    eventually("the caller is reported", TIMEOUT, || is_reported().then_some(()));
    let (_, metrics) = tenure_harness::http::get(bundle.port + 2, "/metrics");
    assert!(metrics.contains("code=\"certificate-expiry\"") && !metrics.contains("patroni\""));

    bundle.secure_ok("--days 365");
    eventually("the renewal ends the problem", TIMEOUT, || {
        bundle.run_as("bundle", "patroni", "whoami");
        (!is_reported()).then_some(())
    });
}
