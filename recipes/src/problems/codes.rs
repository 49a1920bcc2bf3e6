//! The table of problem codes. docs/monitoring.md describes them, and .ci/steps/problems.py fails
//! unless it stages each.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

codes! {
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
        "start it, or check its peer URL in `tenure member ls`";
    ServiceProtected "service-protected" Error Service
        "check the network of its instances; if they are dead, run `tenure end-protection {}`";
    ServiceBelowMinimum "service-below-minimum" Error Service
        "start more instances, or lower --min-available with `tenure policy service {}`";
    ElectionVacant "election-vacant" Error Election
        "start a candidate, or see `tenure why {}`; if it is gone for good, run `tenure retire election {}`";
    HostDown "host-down" Warning Host
        "check the machine; if it is gone for good, run `tenure retire host {}`";
    HostDrainIncomplete "host-drain-incomplete" Warning Host
        "start replacements elsewhere and repeat `tenure drain --host`, or run `tenure undrain --host {}`";
    LowSpace "low-space" Warning Cluster
        "delete keys and run `tenure compact REVISION`, or raise --quota-backend-bytes";
    LowDiskSpace "low-disk-space" Warning Member
        "delete old backups or enlarge the disk; a member stops when its disk is full";
    QuotaFilling "quota-filling" Warning Cluster
        "delete keys and run `tenure compact REVISION`, set --auto-compaction-retention, or raise \
         --quota-backend-bytes";
    DiskFilling "disk-filling" Warning Member
        "find the files that grow, such as backups or logs, or enlarge the disk";
    CertificateExpiry "certificate-expiry" Warning Member
        "replace the file with a renewed certificate; the member reloads it without a restart";
    JobFailed "job-failed" Warning Job
        "read its output on the host in `tenure show {}`, then run `tenure lock {} --rerun -- COMMAND`";
    JobOverdue "job-overdue" Warning Job
        "check its schedulers; if it is gone for good, run `tenure retire job {}`";
    JobLate "job-late" Warning Job
        "check its schedulers and start it; give a job with an irregular schedule --overdue-after";
    ServiceDegraded "service-degraded" Warning Service
        "repair or deregister the instances that `tenure why {}` names";
    LockLongWait "lock-long-wait" Warning Lock
        "find the holder with `tenure why {}`; if it hangs, stop it or use `tenure break`";
}
