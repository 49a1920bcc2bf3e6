//! The texts of etcd's errors. They are part of its API, because its status codes do not tell the
//! errors apart, and so its clients compare the texts letter by letter.

macro_rules! etcd_errors {
    ($($name:ident => $text:literal,)*) => {
        /// An error of etcd's API. Its status code is not fixed, but depends on the service.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum EtcdError {
            $(#[doc = $text] $name,)*
        }

        impl EtcdError {
            /// Returns the error whose text is exactly `message`.
            pub fn parse(message: &str) -> Option<EtcdError> {
                match message {
                    $($text => Some(EtcdError::$name),)*
                    _ => None,
                }
            }

            pub const fn text(self) -> &'static str {
                match self {
                    $(EtcdError::$name => $text,)*
                }
            }
        }
    };
}

etcd_errors! {
    // Keys, watches and leases.
    KeyNotProvided => "etcdserver: key is not provided",
    KeyNotFound => "etcdserver: key not found",
    ValueProvided => "etcdserver: value is provided",
    LeaseProvided => "etcdserver: lease is provided",
    TooManyOperations => "etcdserver: too many operations in txn request",
    DuplicateKey => "etcdserver: duplicate key given in txn request",
    InvalidSortOption => "etcdserver: invalid sort option",
    Compacted => "etcdserver: mvcc: required revision has been compacted",
    FutureRevision => "etcdserver: mvcc: required revision is a future revision",
    NoSpace => "etcdserver: mvcc: database space exceeded",
    EmptyWatchRange => "mvcc: watcher range is empty",
    DuplicateWatchId => "mvcc: duplicate watch ID provided on the WatchStream",
    LeaseNotFound => "etcdserver: requested lease not found",
    LeaseExists => "etcdserver: lease already exists",
    LeaseTtlTooLarge => "etcdserver: too large lease TTL",

    // Locks and elections.
    SessionExpired => "mutex: session is expired",
    ElectionNoLeader => "election: no leader",
    ElectionNotLeader => "election: not leader",

    // Members.
    MemberExists => "etcdserver: member ID already exist",
    MemberNotFound => "etcdserver: member not found",
    PeerUrlsExist => "etcdserver: Peer URLs already exists",
    BadPeerUrls => "etcdserver: given member URLs are invalid",
    NotEnoughStarted => "etcdserver: re-configuration failed due to not enough started members",
    Unhealthy => "etcdserver: unhealthy cluster",
    TooManyLearners => "etcdserver: too many learner members in cluster",
    NotALearner => "etcdserver: can only promote a learner member",
    LearnerNotReady => "etcdserver: can only promote a learner member which is in sync with leader",
    NotLeader => "etcdserver: not leader",
    BadTransferee => "etcdserver: bad leader transferee",
    TransferTimedOut => "etcdserver: request timed out, leader transfer took too long",
    ClusterIdMismatch => "etcdserver: cluster ID mismatch",

    // Any request.
    RequestTooLarge => "etcdserver: request is too large",
    TooManyRequests => "etcdserver: too many requests",
    InvalidApiVersion => "etcdserver: invalid client api version",
    NotForLearner => "etcdserver: rpc not supported for learner",
    NoLeader => "etcdserver: no leader",
    LeaderChanged => "etcdserver: leader changed",
    TimedOut => "etcdserver: request timed out",
    ConnectionLost => "etcdserver: request timed out, possibly due to connection lost",
    Stopped => "etcdserver: server stopped",
    Corrupt => "etcdserver: corrupt cluster",

    // Authentication.
    AuthNotEnabled => "etcdserver: authentication is not enabled",
    AuthFailed => "etcdserver: authentication failed, invalid user ID or password",
    NoPasswordUser => "auth: authentication failed, password was given for no password user",
    VerifyOnlyKey => "auth: token signing attempted with verify-only key",
    AuthRevisionOld => "etcdserver: revision of auth store is old",
    UserEmpty => "etcdserver: user name is empty",
    InvalidToken => "etcdserver: invalid auth token",
    PermissionDenied => "etcdserver: permission denied",
    InvalidManagement => "etcdserver: invalid auth management",
    RootUserMissing => "etcdserver: root user does not exist",
    RootRoleMissing => "etcdserver: root user does not have root role",
    UserExists => "etcdserver: user name already exists",
    UserNotFound => "etcdserver: user name not found",
    RoleEmpty => "etcdserver: role name is empty",
    RoleExists => "etcdserver: role name already exists",
    RoleNotFound => "etcdserver: role name not found",
    RoleNotGranted => "etcdserver: role is not granted to the user",
    PermissionNotGiven => "etcdserver: permission not given",
    PermissionNotGranted => "etcdserver: permission is not granted to the role",
    // Only Tenure has this limit.
    NameTooLong => "etcdserver: user or role name is longer than 65534 bytes",
}

impl From<EtcdError> for String {
    fn from(error: EtcdError) -> String {
        error.text().to_owned()
    }
}
