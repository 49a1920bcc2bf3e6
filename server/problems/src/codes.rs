//! The table of problem codes. docs/operations/monitoring.md describes them, and the alerts for them in
//! grafana/rules.yml are generated from it.

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Error,
    Warning,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Severity::Error => "error",
            Severity::Warning => "warning",
        }
    }
}

/// The kind of a problem's subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Cluster,
    Member,
    Service,
    Host,
    Election,
    Lock,
    Job,
}

impl Kind {
    /// Returns whether clients choose the names of this kind.
    pub fn is_of_application(self) -> bool {
        !matches!(self, Kind::Cluster | Kind::Member)
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Kind::Cluster => "cluster",
            Kind::Member => "member",
            Kind::Service => "service",
            Kind::Host => "host",
            Kind::Election => "election",
            Kind::Lock => "lock",
            Kind::Job => "job",
        }
    }
}

macro_rules! codes {
    ($($code:ident $name:literal $severity:ident $kind:ident $remedy:literal;)*) => {
        /// The type of a problem. The order is that of urgency.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Code { $($code),* }

        impl Code {
            pub const ALL: &[Code] = &[$(Code::$code),*];

            pub fn as_str(self) -> &'static str {
                match self { $(Code::$code => $name),* }
            }

            /// Returns the usual severity. Some rules raise a warning to an error.
            pub fn severity(self) -> Severity {
                match self { $(Code::$code => Severity::$severity),* }
            }

            pub fn kind(self) -> Kind {
                match self { $(Code::$code => Kind::$kind),* }
            }

            /// Returns the remedy, with `{}` for the subject's name.
            pub(super) fn remedy(self) -> &'static str {
                match self { $(Code::$code => $remedy),* }
            }
        }
    };
}

impl Code {
    pub fn parse(name: &str) -> Option<Code> {
        Code::ALL.iter().copied().find(|code| code.as_str() == name)
    }
}

codes! {
    ForeignCluster "foreign-cluster" Error Member
        "pass all current and former hosts to `tenure doctor --endpoints`, and stop the cluster that \
         clients must not use; see \"Lost hosts return\" in docs/operations/recovery.md";
    Corrupt "corrupt" Error Member
        "stop it, move its data directory away, run `tenure member replace {}` and start it; then run \
         `tenure alarm disarm`";
    NoSpace "no-space" Error Cluster
        "delete keys and run `tenure compact REVISION`, or raise --quota-backend-bytes";
    ServiceDown "service-down" Error Service
        "start an instance, or see `tenure why {}`; if it is gone for good, run `tenure retire service {}`";
    MemberUnhealthy "member-unhealthy" Error Member
        "check its log, its disk and its links to the other members";
    MemberUnreachable "member-unreachable" Error Member
        "start it if it has stopped; otherwise check its peer URL in `tenure member ls`, and the firewalls \
         for that port";
    ServiceProtected "service-protected" Error Service
        "check the network of its instances; if they are dead, run `tenure end-protection {}`";
    ServiceBelowMinimum "service-below-minimum" Error Service
        "start more instances, or lower --min-available with `tenure policy service {}`";
    ElectionVacant "election-vacant" Error Election
        "start a candidate, or see `tenure why {}`; if it is gone for good, run `tenure retire election {}`";
    LockApiConflict "lock-api-conflict" Error Lock
        "use one API for this name on all hosts: either Tenure's, or etcd's as in `etcdctl lock`";
    ElectionApiConflict "election-api-conflict" Error Election
        "use one API for this name on all hosts: either Tenure's, or etcd's as in `etcdctl elect`";
    TaskFailing "task-failing" Error Member
        "remove the cause, or restart it so that another member leads";
    ElectionStopped "election-stopped" Warning Election
        "start a candidate; if its work is complete, run `tenure retire election {}`";
    ServiceStopped "service-stopped" Warning Service
        "start an instance; if it is no longer needed, run `tenure retire service {}`";
    RevisionAhead "revision-ahead" Warning Cluster
        "check the clocks; if they are right, see \"Revisions and fencing tokens\" in docs/operations/recovery.md";
    PasswordIgnored "password-ignored" Warning Member
        "set the new password with `tenure user passwd root`, or restore the variable and restart it";
    AuthDisabled "auth-disabled" Warning Cluster
        "run `tenure auth enable`, or remove that setting";
    DnsEmpty "dns-empty" Warning Member
        "restart it with --dns-names and the prefixes to expose, or with --dns-names '*' for all";
    OutdatedSyncKey "outdated-sync-key" Warning Cluster
        "if the primary may have changed, stop Patroni on all nodes but the latest primary; then delete the key, \
         which Patroni writes again; see \"After a restore\" in docs/guides/patroni.md";
    ServiceDnsCollision "service-dns-collision" Warning Service
        "rename one of the two; if the other is gone for good, free its name with `tenure retire service`";
    ElectionDnsCollision "election-dns-collision" Warning Election
        "rename one of the two; if the other is gone for good, free its name with `tenure retire election`";
    ElectionUnstable "election-unstable" Warning Election
        "see `tenure history {}` for how the terms ended, and the leaders' logs for the cause";
    ElectionDegraded "election-degraded" Warning Election
        "start or repair the missing replicas, and stop no further one; see `tenure why {}`";
    ServiceUnstable "service-unstable" Warning Service
        "see `tenure history {}` for the reasons of the failures";
    MemberUnstable "member-unstable" Warning Member
        "look in its log for the cause of restarts, and check its links to the other members";
    MemberLagging "member-lagging" Warning Member
        "wait if it has just started; otherwise check its disk, its CPU and its link to the leader";
    ClockSkew "clock-skew" Warning Member
        "check the time synchronisation (NTP); scheduled jobs, certificates and recoveries depend on it";
    SlowDisk "slow-disk" Warning Member
        "move other workloads off that disk, or put --wal-dir on a faster disk";
    HostDown "host-down" Warning Host
        "check the machine; if it is gone for good, run `tenure retire host {}`";
    HostDrainIncomplete "host-drain-incomplete" Warning Host
        "start replacements elsewhere and repeat `tenure drain --host`, or run `tenure undrain --host {}`";
    LowSpace "low-space" Warning Cluster
        "delete keys and run `tenure compact REVISION`, remove any --compact-when-full=false, or \
         raise --quota-backend-bytes";
    LowMemory "low-memory" Warning Cluster
        "stop the client that adds the data, which the log names, and `tenure doctor` for root; then run `tenure \
         del PREFIX --prefix`, or end its leases, its instances or, by `tenure kill --skip-delay`, its sessions. With --compact-when-full=false, also run `tenure \
         compact REVISION` with the revision in `tenure endpoint status`. Or give the members more memory";
    SmallMember "small-member" Warning Member
        "give it as much memory as the others, or set their --memory-bytes to its memory";
    WatchesExhausted "watches-exhausted" Warning Member
        "restart the client that its log names in \"has the most watchers\", or give it more memory";
    RetentionCut "retention-cut" Warning Cluster
        "write less, shorten --auto-compaction-retention, or raise --quota-backend-bytes or the members' memory";
    LowDiskSpace "low-disk-space" Warning Member
        "delete old backups and lower --keep, or enlarge the disk; a member stops when its disk is full";
    UnreclaimedSpace "unreclaimed-space" Warning Member
        "run `tenure defrag`, which shows what prevents it";
    QuotaFilling "quota-filling" Warning Cluster
        "delete keys and run `tenure compact REVISION`, set --auto-compaction-retention, or raise \
         --quota-backend-bytes";
    DiskFilling "disk-filling" Warning Member
        "find the files that grow, such as backups or logs, or enlarge the disk";
    CertificateExpiry "certificate-expiry" Warning Member
        "renew it, for example with `tenure secure`, and replace the file; a member reloads it, and a client \
         must connect again";
    LegacyLogin "legacy-login" Warning Member
        "start all members with --legacy-etcd-auth, give Patroni a client certificate instead of a password, \
         or upgrade it to 4.1.1";
    OldBackup "old-backup" Warning Cluster
        "run `tenure snapshot save DIR --keep N` on a schedule, as tenure-backup.timer does";
    JobFailed "job-failed" Warning Job
        "read its output on the host in `tenure show {}`, then run `tenure lock {} --rerun -- COMMAND`";
    JobOverdue "job-overdue" Warning Job
        "check its schedulers; if it is gone for good, run `tenure retire job {}`";
    JobLate "job-late" Warning Job
        "check its schedulers and start it; give a job with an irregular schedule --cron";
    JobMissed "job-missed" Warning Job
        "check its schedulers and the duration of its runs in `tenure history {}`; if its schedule has gaps, \
         give it --cron";
    JobUnknown "job-unknown" Warning Job
        "check its results; if the latest slot has not run, run `tenure lock {} --rerun -- COMMAND`";
    JobSkipped "job-skipped" Warning Job
        "run it by hand if that run is needed, and give it --cron, with which no start takes a later slot";
    JobSchedulesDiffer "job-schedules-differ" Warning Job
        "give all runners in `tenure show {}` the same schedule; the one that starts last declares it";
    JobUnwatched "job-unwatched" Warning Job
        "replace --slot with --cron, or add --overdue-after, which may be `never`; if it is gone for good, run \
         `tenure retire job {}`";
    ServiceDegraded "service-degraded" Warning Service
        "repair or deregister the instances that `tenure why {}` names";
    LockLongWait "lock-long-wait" Warning Lock
        "find the holder with `tenure why {}`; if it hangs, stop it or use `tenure break`";
    MemberUnstarted "member-unstarted" Warning Member
        "start it with an empty data directory, or run `tenure member remove {}`";
    MisdirectedClients "misdirected-clients" Warning Member
        "remove unused or foreign addresses from those clients' endpoints, and restart them; if this cluster \
         has lost its data, restore that first";
    SharedNode "shared-node" Warning Cluster
        "move one of them to another node, and keep them apart, as with the chart's oneMemberPerNode";
    EvenVoters "even-voters" Warning Cluster
        "add a member with `tenure member add`, or remove one, but none that runs while another does not";
    MixedVersions "mixed-versions" Warning Cluster
        "finish the upgrade, one member at a time";
    StalePeerUrls "stale-peer-urls" Warning Member
        "if it has moved, run `tenure member update {} --peer-urls URL` with the value of that flag; \
         otherwise correct the flag and restart it";
    StaleInitialCluster "stale-initial-cluster" Warning Cluster
        "add any members that are missing; if none is, set the flag to that list and restart these members \
         one at a time";
}
