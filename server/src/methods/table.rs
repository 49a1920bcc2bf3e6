//! The table of methods. The `match` has no default, so a new RPC does not compile without a row.

use super::Access::{self, *};
use super::Audit::{self, *};
use super::Request::{self, *};
use super::Response::{self, *};
use super::Rpc::{self, *};
use super::ServedBy::{self, *};
use super::WhileWaiting::{self, *};
use super::{Lane, Method};

#[rustfmt::skip]
#[expect(clippy::too_many_lines, reason = "one line per method")]
const fn columns(rpc: Rpc) -> Columns {
    match rpc {
        //                           access       audit        lane     request   response   served by while waiting
        KvRange                  => (READ_KEYS,   Read,        None,    Ordinary, Budgeted,  Replicas, Held),
        KvRangeStream            => (READ_KEYS,   Read,        None,    Ordinary, Budgeted,  Voters,   Held),
        KvPut                    => (WRITE_KEYS,  Write,       None,    Ordinary, Budgeted,  Voters,   Held),
        KvDeleteRange            => (WRITE_KEYS,  Write,       None,    Ordinary, Budgeted,  Voters,   Held),
        KvTxn                    => (TXN,         Write,       None,    Ordinary, Budgeted,  Voters,   Held),
        KvCompact                => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        Watch                    => (READ_KEYS,   Read,        None,    Ordinary, Unlimited, Voters,   Held),
        KeysLastChanges          => (READ_KEYS,   Read,        None,    Ordinary, Checked,   Voters,   Held),
        RevisionsRaise           => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        HistoryList              => (HISTORY,     Read,        LISTING, Ordinary, Checked,   Voters,   Held),

        LeaseGrant               => (User,        Write,       None,    Ordinary, Checked,   Voters,   Held),
        LeaseRevoke              => (USE_LEASE,   Session,     None,    Ordinary, Checked,   Voters,   Held),
        LeaseKeepAlive           => (USE_LEASE,   Write,       None,    Renewal,  Checked,   Voters,   Held),
        LeaseTimeToLive          => (READ_LEASE,  Read,        None,    Ordinary, Budgeted,  Voters,   Held),
        LeaseLeases              => (LIST_LEASES, Read,        None,    Ordinary, Budgeted,  Voters,   Held),

        Lock                     => (JOIN_QUEUE,  Acquisition, BULK,    Queued,   Checked,   Voters,   Held),
        LockUnlock               => (WRITE_KEY,   Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        ElectionCampaign         => (JOIN_QUEUE,  Acquisition, BULK,    Queued,   Checked,   Voters,   Held),
        ElectionProclaim         => (WRITE_KEY,   Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionResign           => (WRITE_KEY,   Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        ElectionLeader           => (READ_QUEUE,  Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionObserve          => (READ_QUEUE,  Read,        BULK,    Ordinary, Checked,   Voters,   Held),

        SessionsOpen             => (User,        Write,       BULK,    Ordinary, Checked,   Voters,   Held),
        SessionsKeepAlive        => (SESSION,     Write,       URGENT,  Renewal,  Unlimited, Voters,   Held),
        SessionsBeat             => (SESSION,     Write,       URGENT,  Renewal,  Unlimited, Voters,   Held),
        SessionsFollow           => (SESSION,     Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        SessionsEndAcquisitions  => (SESSION,     Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        SessionsClose            => (SESSION,     Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        SessionsGet              => (READ_LEASE,  Read,        LISTING, Ordinary, Checked,   Voters,   Held),
        SessionsList             => (LIST,        Read,        LISTING, Ordinary, Checked,   Voters,   Held),
        SessionsKill             => (KILL,        Admin,       BULK,    Ordinary, Checked,   Voters,   Held),

        LocksAcquire             => (HOLD,        Acquisition, BULK,    Queued,   Checked,   Voters,   Held),
        LocksRelease             => (HOLD,        Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        LocksLeave               => (HOLD,        Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        LocksConvert             => (HOLD,        Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        LocksFollow              => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        LocksInspect             => (READ,        Read,        BULK,    Ordinary, Budgeted,  Voters,   Held),
        LocksList                => (LIST,        Read,        LISTING, Ordinary, Budgeted,  Voters,   Held),
        LocksWatch               => (LIST,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        LocksCheckToken          => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        LocksTokenFloor          => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        LocksRequestRelease      => (WRITE,       Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        LocksBreak               => (REVOKE,      Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        LocksPolicy              => (POLICY,      Admin,       BULK,    Ordinary, Checked,   Voters,   Held),

        ElectionsStand           => (HOLD,        Acquisition, BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsCampaign        => (HOLD,        Acquisition, BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsUpdateCandidate => (HOLD,        Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsProclaim        => (HOLD,        Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsResign          => (HOLD,        Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        ElectionsWithdraw        => (HOLD,        Session,     URGENT,  Ordinary, Checked,   Voters,   Held),
        ElectionsLeader          => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsObserve         => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsHistory         => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsList            => (LIST,        Read,        LISTING, Ordinary, Checked,   Voters,   Held),
        ElectionsTransfer        => (TRANSFER,    Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsDepose          => (REVOKE,      Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsDelete          => (OPERATE,     Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        ElectionsPolicy          => (POLICY,      Admin,       BULK,    Ordinary, Checked,   Voters,   Held),

        ProblemsList             => (User,        Read,        None,    Ordinary, Checked,   Members,  Held),
        ProblemsStatus           => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Served),
        ProblemsRetire           => (RETIRE,      Admin,       LISTING, Ordinary, Checked,   Voters,   Held),

        JobsCheck                => (READ_JOB,    Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        JobsInspect              => (READ_JOB,    Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        JobsListSchedules        => (LIST_JOBS,   Read,        LISTING, Ordinary, Checked,   Voters,   Held),
        JobsServe                => (USE_JOB,     Acquisition, BULK,    Ordinary, Checked,   Voters,   Held),
        JobsTrigger              => (USE_JOB,     Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        JobsPause                => (USE_JOB,     Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        JobsStart                => (RUN_JOB,     Write,       BULK,    Ordinary, Checked,   Voters,   Held),
        JobsFinish               => (RUN_JOB,     Write,       BULK,    Ordinary, Checked,   Voters,   Held),

        RegistryRegister         => (HOLD,        Acquisition, BULK,    Ordinary, Checked,   Voters,   Held),
        RegistryHeartbeat        => (HOLD,        Write,       URGENT,  Renewal,  Checked,   Voters,   Held),
        RegistryBeat             => (HOLD,        Write,       URGENT,  Renewal,  Checked,   Voters,   Held),
        RegistryDeregister       => (WRITE,       Session,     BULK,    Ordinary, Checked,   Voters,   Held),
        RegistrySetInstance      => (WRITE,       Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        RegistrySetHostDrain     => (DRAIN_HOST,  Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        RegistryListHostDrains   => (LIST,        Read,        LISTING, Ordinary, Budgeted,  Voters,   Held),
        RegistryLookup           => (LIST,        Read,        LISTING, Ordinary, Budgeted,  Voters,   Held),
        RegistryListServices     => (LIST,        Read,        LISTING, Ordinary, Budgeted,  Voters,   Held),
        RegistryWatch            => (LIST,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        RegistryInspectChecks    => (READ,        Read,        BULK,    Ordinary, Checked,   Voters,   Held),
        RegistrySetServicePolicy => (SET_SERVICE, Admin,       BULK,    Ordinary, Checked,   Voters,   Held),
        RegistryEndProtection    => (OPERATE,     Admin,       BULK,    Ordinary, Checked,   Voters,   Held),

        ClusterMemberList        => (User,        Read,        None,    Ordinary, Checked,   Voters,   Served),
        MembersProbe             => (Anyone,      Read,        None,    Renewal,  Checked,   Voters,   Held),
        ClusterMemberAdd         => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        ClusterMemberRemove      => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        ClusterMemberUpdate      => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        ClusterMemberPromote     => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),

        MaintenanceStatus        => (User,        Read,        None,    Ordinary, Checked,   Members,  Served),
        MaintenanceAlarm         => (ALARM,       Admin,       None,    Ordinary, Checked,   Voters,   Held),
        MaintenanceDefragment    => (Root,        Admin,       None,    Ordinary, Checked,   Members,  Held),
        MaintenanceSnapshot      => (Backup,      Admin,       None,    Ordinary, Unlimited, Members,  Held),
        MaintenanceHash          => (Root,        Read,        None,    Ordinary, Checked,   Voters,   Held),
        MaintenanceHashKv        => (Root,        Read,        None,    Ordinary, Checked,   Voters,   Held),
        MaintenanceMoveLeader    => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        MaintenanceDowngrade     => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),

        Authenticate             => (Anyone,      Admin,       None,    Ordinary, Checked,   Members,  Held),
        AuthStatus               => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),
        AuthEnable               => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthDisable              => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthUserAdd              => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthUserGet              => (OWN_RECORD,  Read,        None,    Ordinary, Checked,   Voters,   Held),
        AuthUserList             => (Root,        Read,        None,    Ordinary, Checked,   Voters,   Held),
        AuthUserDelete           => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthUserChangePassword   => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthUserGrantRole        => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthUserRevokeRole       => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleAdd              => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleGet              => (OWN_RECORD,  Read,        None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleList             => (Root,        Read,        None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleDelete           => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleGrantPermission  => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),
        AuthRoleRevokePermission => (Root,        Admin,       None,    Ordinary, Checked,   Voters,   Held),

        HealthCheck              => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),
        HealthList               => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),
        HealthWatch              => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),
        Reflection               => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),
        ReflectionAlpha          => (Anyone,      Read,        None,    Ordinary, Checked,   Always,   Held),

        // This stream is an entrance. Each of its calls passes the pipeline with its own row.
        MultiplexerRun           => (PER_CALL,    Read,        None,    Renewal,  Unlimited, Always,   Held),
    }
}

// The v2 API has no RPCs. Its requests are recorded under the names of the KV service.
pub static V2_READ: Method = row(KvRange, (READ_KEYS, Read, None, Ordinary, Budgeted, Voters, Held));
pub static V2_WRITE: Method = row(KvPut, (WRITE_KEYS, Write, None, Ordinary, Budgeted, Voters, Held));
pub static V2_DELETE: Method =
    row(KvDeleteRange, (WRITE_KEYS, Write, None, Ordinary, Budgeted, Voters, Held));

const READ_KEYS: Access = Permission("read the keys");
const WRITE_KEYS: Access = Permission("write the keys, and read them if previous values are returned");
const WRITE_KEY: Access = Permission("write the key");
const TXN: Access = Permission("read the compared keys, and run the operations of both branches");
const USE_LEASE: Access = Permission("write the lease's keys, or have granted it if it has none");
const READ_LEASE: Access = Permission("read the attached keys that are returned");
const LIST_LEASES: Access = Permission("read the keys of all leases");
const JOIN_QUEUE: Access =
    Permission("read and write the keys below the name, and attach a key to the lease");
const READ_QUEUE: Access = Permission("read the keys below the name");
const SESSION: Access = Permission("own the session");
const READ: Access = Permission("read the name");
const LIST: Access = Permission("read all names that the request selects");
const WRITE: Access = Permission("write the name");
const HOLD: Access = Permission("write the name, and own the session");
const POLICY: Access =
    Permission("read the name; to change the policy, write it and have the role `tenure:operator`");
const TRANSFER: Access = Permission("write the name; the role `root` for `skip_delay` and `accept_loss`");
const DRAIN_HOST: Access = Permission(
    "write the name; for all services, write them all and have the role `tenure:operator`; with `elections`, write all of those too",
);
const OPERATE: Access = Operator("write the name");
const REVOKE: Access = Operator("write the name; the role `root` for `skip_delay`");
const KILL: Access = Operator("write the session's names and keys; the role `root` for `skip_delay`");
const SET_SERVICE: Access = Operator("write the name; the role `root` to change projections or the check");
const READ_JOB: Access = Permission("read the name and the key `once/NAME`");
const LIST_JOBS: Access = Permission("read the name and the key `once/NAME`; other jobs are omitted");
const USE_JOB: Access = Permission("write the name, and read and write the key `once/NAME`");
const HISTORY: Access = Permission("read the name, and `once/NAME` for runs; other entries are omitted");
const RETIRE: Access = Permission(
    "the role `tenure:operator`, and write the name or, for a host, all services; for a job, write the name, and read and write `once/NAME`",
);
const RUN_JOB: Access = Permission("write the name, own the session, and read and write the key `once/NAME`");
const ALARM: Access = Permission("any user to list alarms; the role `root` to change them");
const OWN_RECORD: Access = Permission("the role `root`, except for one's own user and roles");
const PER_CALL: Access = Permission("the permission of each call");

const BULK: Option<Lane> = Some(Lane::Bulk);
const URGENT: Option<Lane> = Some(Lane::Urgent);
const LISTING: Option<Lane> = Some(Lane::Listing);

type Columns = (Access, Audit, Option<Lane>, Request, Response, ServedBy, WhileWaiting);

const fn row(
    rpc: Rpc,
    (access, audit, lane, request, response, served_by, while_waiting): Columns,
) -> Method {
    Method { rpc, access, audit, lane, request, response, served_by, while_waiting }
}

pub(super) static ROWS: [Method; Rpc::ALL.len()] = {
    let mut rows = [V2_READ; Rpc::ALL.len()];
    let mut index = 0;
    while index < rows.len() {
        rows[index] = row(Rpc::ALL[index], columns(Rpc::ALL[index]));
        index += 1;
    }
    rows
};
