//! A cluster with authentication, its users, and the objects that the requests name.

use std::collections::BTreeMap;

use prost_reflect::MethodDescriptor;
use serde_json::{Value, json};
use tenure_harness::{Cluster, free_port};
use tonic::Code;
use tonic::transport::Channel;

use super::entrances::{Entrance, Exchange, Outcome};
use super::{TIMEOUT, method, parse};
use crate::api::caller::{self, base64};

/// The parts of the key space in which users get permissions.
const AREAS: [&str; 6] =
    ["", "once/", "/_tenure/lock/", "/_tenure/election/", "/_tenure/registry/", "/_tenure/v2/keys/"];

/// The callers, mostly in order of their access to the objects, whose names all start with `b`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// Has a token that the cluster did not issue.
    Forged,
    /// Has the role `root`, and a token from before a change of its password.
    Stale,
    Anonymous,
    /// May read and write the names that start with `a` or `c`.
    Neighbour,
    Reader,
    /// May read and write.
    Writer,
    /// May read and write, and has opened the sessions that hold the objects.
    Owner,
    /// A neighbour with the role for backups.
    Saver,
    /// A reader with the operator's role.
    Onlooker,
    /// A writer with the operator's role, who may also write all services.
    Operator,
    Root,
}

use Caller::*;

impl Caller {
    pub const ALL: [Caller; 11] =
        [Forged, Stale, Anonymous, Neighbour, Reader, Writer, Owner, Saver, Onlooker, Operator, Root];

    /// Returns whether this caller may do all that `other` may.
    pub fn covers(self, other: Caller) -> bool {
        self == other || self.without_built_in_role() >= other
    }

    fn without_built_in_role(self) -> Caller {
        match self {
            Saver => Neighbour,
            Onlooker => Reader,
            Operator => Writer,
            other => other,
        }
    }

    pub fn built_in_role(self) -> Option<&'static str> {
        match self {
            Saver => Some("tenure:backup"),
            Onlooker | Operator => Some("tenure:operator"),
            _ => None,
        }
    }

    /// Returns the name, which is also that of the user's role and its password.
    pub fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }

    pub fn refusal(self) -> (Code, String) {
        let (code, text) = match self {
            Forged | Stale => (Code::Unauthenticated, "invalid auth token"),
            Anonymous => (Code::InvalidArgument, "user name is empty"),
            _ => (Code::PermissionDenied, "permission denied"),
        };
        (code, format!("etcdserver: {text}"))
    }

    fn permissions(self) -> &'static [[&'static str; 3]] {
        match self.without_built_in_role() {
            Neighbour => &[["READWRITE", "a", "b"], ["READWRITE", "c", "d"]],
            Reader => &[["READ", "b", "c"]],
            Writer | Owner => &[["READWRITE", "b", "c"]],
            _ => &[],
        }
    }
}

pub struct Fixture {
    cluster: Cluster,
    pub port: u16,
    /// All callers share the connection, as they do behind a proxy.
    channel: Channel,
    pub tokens: BTreeMap<Caller, String>,
    sessions: BTreeMap<Caller, String>,
    variables: BTreeMap<&'static str, String>,
}

impl Fixture {
    pub async fn create() -> Fixture {
        let cluster = Cluster::start_with(1, &["--bcrypt-cost=4", "--enable-v2"]);
        let server = &cluster.members[0];
        // Waits for the latest feature level.
        caller::Caller::anonymous(server);

        let mut fixture = Fixture {
            port: server.launch.client_port,
            channel: Channel::from_shared(server.endpoint()).unwrap().connect_lazy(),
            tokens: BTreeMap::from([(Forged, "wrong.1".to_owned())]),
            sessions: BTreeMap::new(),
            variables: BTreeMap::from([("unused-url", format!("http://127.0.0.1:{}", free_port()))]),
            cluster,
        };
        fixture.create_users().await;
        fixture.create_objects().await;
        fixture.start_learner().await;
        fixture
    }

    async fn create_users(&mut self) {
        let users = [Stale, Neighbour, Reader, Writer, Owner, Saver, Onlooker, Operator, Root];
        for user in users {
            let name = user.name();
            self.call(Anonymous, "Auth.UserAdd", json!({"name": name, "password": name})).await;
            self.call(Anonymous, "Auth.RoleAdd", json!({"name": name})).await;
            self.call(Anonymous, "Auth.UserGrantRole", json!({"user": name, "role": name})).await;
            if let Some(role) = user.built_in_role() {
                self.call(Anonymous, "Auth.UserGrantRole", json!({"user": name, "role": role})).await;
            }

            for [kind, start, end] in user.permissions() {
                for area in AREAS {
                    let key = |name| base64(&format!("{area}{name}"));
                    let perm = json!({"permType": kind, "key": key(start), "range_end": key(end)});
                    self.call(Anonymous, "Auth.RoleGrantPermission", json!({"name": name, "perm": perm}))
                        .await;
                }
            }
        }
        let [key, range_end] = ["/_tenure/registry/", "/_tenure/registry0"].map(base64);
        let perm = json!({"permType": "WRITE", "key": key, "range_end": range_end});
        self.call(Anonymous, "Auth.RoleGrantPermission", json!({"name": "operator", "perm": perm})).await;
        self.call(Anonymous, "Auth.UserGrantRole", json!({"user": "stale", "role": "root"})).await;
        self.call(Anonymous, "Auth.AuthEnable", json!({})).await;

        for user in users {
            let login = json!({"name": user.name(), "password": user.name()});
            self.tokens.insert(user, text(&self.call(Anonymous, "Auth.Authenticate", login).await, "/token"));
            let opened = self.call(user, "Sessions.Open", json!({"ttl": 3_600})).await;
            self.sessions.insert(user, text(&opened, "/session/id"));
        }
        self.call(Root, "Auth.UserChangePassword", json!({"name": "stale", "password": "new"})).await;
    }

    async fn create_objects(&mut self) {
        for call in parse(include_str!("objects.txt")) {
            let (request, bindings) = call.request.split_once(" -> ").unwrap_or((call.request, ""));
            let response =
                self.send(Entrance::Grpc, call.caller, &call.method, request).await.expect(request);

            for binding in bindings.split_whitespace() {
                let (name, pointer) = binding.split_once('=').expect(binding);
                self.variables.insert(name, text(&response, pointer));
            }
        }
    }

    async fn start_learner(&mut self) {
        let learner = self.cluster.prepare_member(&[0], &[]);
        let url = self.cluster.members[learner].launch.peer_url();
        let added = self.call(Root, "Cluster.MemberAdd", json!({"peerURLs": [url], "isLearner": true})).await;

        self.cluster.start_members(&[learner]);
        self.variables.extend([("learner", text(&added, "/member/ID")), ("learner-url", url)]);
    }

    /// Returns the keys, revisions, leases, members and alarms.
    pub async fn state(&self) -> Value {
        let read = |name| self.call(Root, name, json!({}));
        let keys = self.call(Root, "KV.Range", json!({"key": "AA==", "range_end": "AA=="})).await;
        let mut leases = read("Lease.LeaseLeases").await["leases"].take();
        leases.as_array_mut().unwrap().sort_by_key(Value::to_string);

        json!({
            "keys": keys["kvs"],
            "revision": text(&keys, "/header/revision"),
            "compacted": text(&read("Maintenance.HashKV").await, "/compact_revision"),
            "users": text(&read("Auth.AuthStatus").await, "/authRevision"),
            "leases": leases,
            "members": read("Cluster.MemberList").await["members"],
            "alarms": read("Maintenance.Alarm").await["alarms"],
        })
    }

    async fn call(&self, caller: Caller, name: &str, request: Value) -> Value {
        self.send(Entrance::Grpc, caller, &method(name), &request.to_string()).await.expect(name)
    }

    /// Replaces the placeholders of a request, and sends it.
    pub async fn send(
        &self,
        entrance: Entrance,
        caller: Caller,
        method: &MethodDescriptor,
        request: &str,
    ) -> Outcome {
        let parts = request.split(['<', '>']).enumerate().map(|(index, part)| match part.strip_prefix('=') {
            _ if index % 2 == 0 => part.to_owned(),
            Some(bytes) => base64(bytes),
            None if part == "own" => self.sessions.get(&caller).unwrap_or(&self.sessions[&Owner]).clone(),
            None => self.variables.get(part).expect(part).clone(),
        });
        let request = &parts.collect::<String>();

        let token = self.tokens.get(&caller).map(String::as_str);
        let exchange = Exchange { port: self.port, channel: &self.channel, token, method, request };
        tokio::time::timeout(TIMEOUT, exchange.send(entrance))
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", method.full_name()))
    }
}

fn text(response: &Value, pointer: &str) -> String {
    let value = response.pointer(pointer).and_then(Value::as_str);
    value.unwrap_or_else(|| panic!("no {pointer} in {response}")).to_owned()
}
