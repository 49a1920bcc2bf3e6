//! Holds a lock for the whole run, with the README's command.

use std::path::PathBuf;
use std::time::Duration;

use tenure_proto::tenure::v1::{CheckLockTokenRequest, CheckLockTokenResponse};

use crate::child::Process;
use crate::cluster::{Cluster, tail};
use crate::command::Command;
use crate::failure::Failure;
use crate::grpc::{Connection, decode};

const LOCK: &str = "jobs/nightly";
const SCRIPT: &str = r#"echo "running under token $TENURE_TOKEN"; exec sleep 100000"#;
const CHECK_TOKEN: &str = "/tenure.v1.Locks/CheckToken";
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Holder {
    process: Process,
    log: PathBuf,
    token: i64,
}

impl Holder {
    /// Starts `tenure lock`, and waits until its command runs.
    pub(super) async fn start(cli: &str, cluster: &mut Cluster) -> Result<Self, Failure> {
        let endpoints: Vec<_> = cluster.endpoints().iter().map(ToString::to_string).collect();
        let command = Command {
            program: cli.to_owned(),
            arguments: [
                "lock",
                LOCK,
                "--endpoints",
                &endpoints.join(","),
                "--once-per",
                "24h",
                "--",
                "sh",
                "-c",
                SCRIPT,
            ]
            .map(str::to_owned)
            .into(),
        };
        let log = cluster.dir().join("holder.log");
        let mut process = Process::start(&command, &log)?;

        let not_held = || Failure::setup(format!("{cli} did not acquire {LOCK}{}", tail(&log)));
        let read_token = async || {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let token = text.lines().find_map(|line| line.strip_prefix("running under token ")?.parse().ok());
            if token.is_some() || process.exit_status().is_some() { Ok(token) } else { Err(not_held()) }
        };
        let token = cluster.retry(POLL_INTERVAL, read_token).await?.ok_or_else(not_held)?;
        Ok(Self { process, log, token })
    }

    /// Checks that the command still runs under its first token. Returns a line for the report.
    pub(super) async fn check(&mut self, cluster: &mut Cluster) -> Result<String, Failure> {
        let token = self.token;
        let endpoints = cluster.endpoints();
        let request = CheckLockTokenRequest { name: LOCK.to_owned(), token, ..Default::default() };
        let call = async || Connection::open(&endpoints[0]).await?.method(CHECK_TOKEN).call(&request).await;
        let response: CheckLockTokenResponse = decode(cluster.retry(POLL_INTERVAL, call).await?)?;

        if !response.current || self.process.exit_status().is_some() {
            let log = tail(&self.log);
            return Err(Failure::wrong_response(format!("{LOCK} is no longer held with token {token}{log}")));
        }
        Ok(format!("{LOCK} is still held with token {token}\n"))
    }
}
