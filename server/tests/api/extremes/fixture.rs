//! The objects that a method needs, and the valid request that names them. Values are chosen by the
//! names of fields, so most new methods need nothing here.

use std::collections::HashMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};
use serde_json::{Map, Value, json};
use tenure_harness::free_port;

use super::wire::Member;

const PASSWORD: &str = "secret";
/// The limited user may read and write these prefixes. All names start with `x`.
const PREFIXES: [&str; 7] = [
    "x",
    "once/x",
    "/_tenure/lock/x",
    "/_tenure/election/x",
    "/_tenure/elections/x",
    "/_tenure/registry/x",
    "/_tenure/services/x",
];
/// Methods that leave their fixture as it was, or at least as useful.
const HARMLESS: &str = "Beat Check CheckToken DeleteRange Follow Get HashKV Heartbeat History Inspect KeepAlive Leader \
    LeaseGrant LeaseKeepAlive List Lookup Observe Open Proclaim Put Range RangeStream Run Txn Watch";

/// The tokens of the users.
pub struct Users {
    pub root: String,
    pub limited: String,
    fixtures: usize,
}

impl Users {
    /// Creates the users, and enables authentication.
    pub fn create(member: &Member) -> Users {
        for name in ["root", "limited"] {
            member.call("/v3/auth/user/add", &json!({ "name": name, "password": PASSWORD }), "");
            member.call("/v3/auth/role/add", &json!({ "name": name }), "");
            member.call("/v3/auth/user/grant", &json!({ "user": name, "role": name }), "");
        }
        for prefix in PREFIXES {
            let (key, range_end) = (STANDARD.encode(prefix), STANDARD.encode(prefix.replace('x', "y")));
            let permission = json!({ "permType": "READWRITE", "key": key, "range_end": range_end });
            member.call("/v3/auth/role/grant", &json!({ "name": "limited", "perm": permission }), "");
        }

        let mut users = Users { root: String::new(), limited: String::new(), fixtures: 0 };
        users.enable(member);
        users
    }

    pub fn login(member: &Member, name: &str) -> String {
        let response =
            member.call("/v3/auth/authenticate", &json!({ "name": name, "password": PASSWORD }), "");
        response["token"].as_str().unwrap().to_owned()
    }

    fn enable(&mut self, member: &Member) {
        member.call("/v3/auth/enable", &json!({}), &self.root);
        (self.root, self.limited) = (Users::login(member, "root"), Users::login(member, "limited"));
    }
}

pub struct Fixture {
    method: MethodDescriptor,
    name: String,
    /// Valid values by `Message.field` or `field`. Null omits a field.
    values: HashMap<&'static str, Value>,
}

impl Fixture {
    /// Undoes what earlier calls did to the whole cluster, and creates new objects for `method`.
    pub fn create(leader: &Member, users: &mut Users, method: &MethodDescriptor) -> Fixture {
        users.fixtures += 1;
        let name = format!("x{}-", users.fixtures);
        let mut fixture = Fixture { method: method.clone(), values: defaults(&name), name };

        match method.parent_service().name() {
            "KV" | "Watch" | "Keys" | "Health" | "Revisions" => fixture.create_key(leader, users),
            "Auth" => fixture.create_user(leader, users),
            "Cluster" => fixture.create_learner(leader, users),
            "Maintenance" => fixture.disarm_alarms(leader, users),
            "Lease" | "Lock" | "Election" => fixture.create_lease(leader, users),
            service => fixture.create_session(leader, users, service),
        }
        fixture
    }

    /// Returns whether a successful call may have ended the objects, or changed the cluster.
    pub fn is_used_up(&self) -> bool {
        !HARMLESS.split_whitespace().any(|name| name == self.method.name())
    }

    pub fn needs_leader(&self) -> bool {
        self.method.name() == "MoveLeader"
    }

    pub fn valid_fields(&self, message: &MessageDescriptor) -> Map<String, Value> {
        let mut fields = Map::new();
        for field in message.fields() {
            let oneof = field.containing_oneof();
            let is_taken =
                oneof.is_some_and(|oneof| oneof.fields().any(|other| fields.contains_key(other.name())));
            if !is_taken && let Some(value) = self.value(&field) {
                fields.insert(field.name().to_owned(), value);
            }
        }
        fields
    }

    /// Returns a valid text for a field, even if the valid request omits it.
    pub fn text(&self, field: &FieldDescriptor) -> String {
        self.lookup(field).and_then(Value::as_str).unwrap_or(&self.name).to_owned()
    }

    fn lookup(&self, field: &FieldDescriptor) -> Option<&Value> {
        let qualified = format!("{}.{}", field.parent_message().name(), field.name());
        self.values.get(qualified.as_str()).or_else(|| self.values.get(field.name()))
    }

    fn value(&self, field: &FieldDescriptor) -> Option<Value> {
        let value = match (self.lookup(field)?, field.kind()) {
            (Value::Null, _) => return None,
            (Value::Object(_), Kind::Message(inner)) => Value::Object(self.valid_fields(&inner)),
            (Value::String(text), Kind::Bytes) => STANDARD.encode(text).into(),
            (value, _) => value.clone(),
        };
        Some(if field.is_list() { json!([value]) } else { value })
    }

    /// Calls a method with its valid request.
    fn call(&self, member: &Member, path: &str, request: &str, token: &str) -> Value {
        let request = self.method.parent_pool().get_message_by_name(request).unwrap();
        member.call(path, &Value::Object(self.valid_fields(&request)), token)
    }

    fn set(&mut self, fields: &[&'static str], value: &Value) {
        assert!(!value.is_null(), "the response lacks the value for {fields:?}");
        self.values.extend(fields.iter().map(|field| (*field, value.clone())));
    }

    fn create_key(&mut self, leader: &Member, users: &Users) {
        let put = self.call(leader, "/v3/kv/put", "etcdserverpb.PutRequest", &users.limited);
        self.set(&["CompactionRequest.revision", "above"], &put["header"]["revision"]);
    }

    fn create_user(&mut self, leader: &Member, users: &mut Users) {
        users.enable(leader);
        if !self.method.name().ends_with("Add") {
            self.call(leader, "/v3/auth/user/add", "etcdserverpb.AuthUserAddRequest", &users.root);
            self.call(leader, "/v3/auth/role/add", "etcdserverpb.AuthRoleAddRequest", &users.root);
            self.call(leader, "/v3/auth/user/grant", "etcdserverpb.AuthUserGrantRoleRequest", &users.root);
            self.call(
                leader,
                "/v3/auth/role/grant",
                "etcdserverpb.AuthRoleGrantPermissionRequest",
                &users.root,
            );
        }
    }

    fn create_learner(&mut self, leader: &Member, users: &Users) {
        let list = leader.call("/v3/cluster/member/list", &json!({}), &users.root);
        for added in list["members"].as_array().unwrap().iter().filter(|member| member["name"].is_null()) {
            leader.call("/v3/cluster/member/remove", &json!({ "ID": added["ID"] }), &users.root);
        }

        self.set(&["peerURLs"], &format!("http://localhost:{}", free_port()).into());
        if self.method.name() != "MemberAdd" {
            let added =
                self.call(leader, "/v3/cluster/member/add", "etcdserverpb.MemberAddRequest", &users.root);
            self.set(&["ID"], &added["member"]["ID"]);
        }
    }

    fn disarm_alarms(&mut self, leader: &Member, users: &Users) {
        let response = leader.call("/v3/maintenance/alarm", &json!({}), &users.root);
        for alarm in response["alarms"].as_array().into_iter().flatten() {
            let request =
                json!({ "action": "DEACTIVATE", "memberID": alarm["memberID"], "alarm": alarm["alarm"] });
            leader.call("/v3/maintenance/alarm", &request, &users.root);
        }
        self.set(&["targetID"], &response["header"]["member_id"]);
    }

    /// Creates a lease that leads an election of etcd's kind, which is also a held lock.
    fn create_lease(&mut self, leader: &Member, users: &Users) {
        let lease = self.call(leader, "/v3/lease/grant", "etcdserverpb.LeaseGrantRequest", &users.limited);
        self.set(&["lease", "ID"], &lease["ID"]);

        let term = self.call(leader, "/v3/election/campaign", "v3electionpb.CampaignRequest", &users.limited);
        let key = STANDARD.decode(term["leader"]["key"].as_str().unwrap()).unwrap();
        self.set(&["key"], &String::from_utf8(key).unwrap().into());
        self.set(&["rev"], &term["leader"]["rev"]);
    }

    /// Creates a session with an instance, a term or a lock.
    fn create_session(&mut self, leader: &Member, users: &Users, service: &str) {
        let token = &users.limited;
        let opened = self.call(leader, "/v1/sessions/open", "tenure.v1.OpenSessionRequest", token);
        self.set(&["session", "session_id", "sessions"], &opened["session"]["id"]);

        if service == "Registry" {
            self.call(leader, "/v1/registry/register", "tenure.v1.RegisterRequest", token);
        } else if service == "Elections" {
            self.call(leader, "/v1/elections/stand", "tenure.v1.CampaignRequest", token);
            let election = leader.call("/v1/elections/leader", &json!({ "name": self.name }), token);
            self.set(&["token"], &election["term"]["token"]);
        } else {
            let acquired = self.call(leader, "/v1/locks/acquire", "tenure.v1.AcquireLockRequest", token);
            self.set(&["token"], &acquired["grants"][0]["guard"]["token"]);
        }

        if self.method.name() == "Finish" {
            self.call(leader, "/v1/jobs/start", "tenure.v1.StartJobRequest", token);
        } else if ["Pause", "Trigger"].contains(&self.method.name()) {
            let trigger = json!({ "slot": 1, "cron": "@yearly" });
            let start = json!({ "name": self.name, "token": self.values["token"], "trigger": trigger });
            leader.call("/v1/jobs/start", &start, token);
            let job = leader.call("/v1/jobs/inspect", &json!({ "name": self.name }), token);
            self.set(&["JobCondition.version"], &job["schedule"]["version"]);
        }
    }
}

/// Returns the values that depend on no response. An empty object stands for a valid message.
fn defaults(name: &str) -> HashMap<&'static str, Value> {
    let groups = [
        (
            json!(name),
            "name names key service ids id role user owner_id candidate_id to_candidate_id transfer_id reason host",
        ),
        (json!(name), "Condition.locks"),
        (json!(PASSWORD), "password"),
        (json!(3_600), "TTL ttl Registration.ttl_s JobTrigger.period_s"),
        (json!(1_719_788_400_000_i64), "JobTrigger.unix_ms ServeJobRequest.unix_ms"),
        (json!("@yearly"), "JobSchedule.cron"),
        (json!(1), "incarnation seq acquisition_ids Endpoint.port MultiplexedRequest.id"),
        (json!(true), "isLearner SetInstanceRequest.maintenance"),
        (json!("LOCK_MODE_SHARED"), "ConvertLockRequest.mode"),
        (
            json!({}),
            "locks registration endpoints heartbeats services policy leader perm create_request request_put trigger schedule condition",
        ),
        (Value::Null, "LeaseGrantRequest.ID HealthCheckRequest.service Registration.session"),
        (Value::Null, "KillSessionRequest.condition SetHostDrainRequest.condition"),
    ];
    groups
        .into_iter()
        .flat_map(|(value, fields)| fields.split(' ').map(move |field| (field, value.clone())))
        .collect()
}
