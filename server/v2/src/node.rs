//! Nodes and events, as they are stored and as clients see them.

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};
use tenure_proto::mvccpb::KeyValue;

use super::path::{NODES, Path};
use tenure_recipes::Failure;

/// The start of a directory's record. That of a file sorts before it.
pub(super) const DIRECTORY_RECORD: &str = r#"{"dir":true"#;
/// Approximate memory of a node in a response, apart from its key and value.
pub(super) const NODE_BYTES: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    Get,
    #[default]
    Set,
    Create,
    Update,
    CompareAndSwap,
    Delete,
    CompareAndDelete,
    Expire,
}

/// The first line of a node's stored value. A file's content follows it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// Must stay the first field; see [`DIRECTORY_RECORD`].
    pub dir: bool,
    pub action: Action,
    /// Watchers are not told of this write.
    #[serde(skip_serializing_if = "is_default")]
    pub refresh: bool,
    /// The `createdIndex`, unless it is the revision of this write.
    #[serde(skip_serializing_if = "is_default")]
    pub created: Option<i64>,
    #[serde(skip_serializing_if = "is_default")]
    pub ttl_s: Option<i64>,
    /// For display only: the timer's lease decides.
    #[serde(skip_serializing_if = "is_default")]
    pub expires_unix_ms: Option<i64>,
}

impl Record {
    pub fn encode(&self, value: &[u8]) -> Vec<u8> {
        [&serde_json::to_vec(self).expect("a record is valid JSON"), &b"\n"[..], value].concat()
    }
}

/// A node in the store.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    pub path: Path,
    pub record: Record,
    pub value: Bytes,
    pub revision: i64,
}

impl Stored {
    pub fn root() -> Stored {
        Stored { record: Record { dir: true, ..Record::default() }, ..Stored::default() }
    }

    pub fn decode(kv: &KeyValue) -> Result<Stored, Failure> {
        let decode = || {
            let end = kv.value.iter().position(|byte| *byte == b'\n')?;
            Some(Stored {
                path: Path::of_key(NODES, &kv.key)?,
                record: serde_json::from_slice(&kv.value[..end]).ok()?,
                value: kv.value.slice(end + 1..),
                revision: kv.mod_revision,
            })
        };
        decode().ok_or_else(|| undecodable(&kv.key))
    }

    pub fn created(&self) -> i64 {
        self.record.created.unwrap_or(self.revision)
    }

    /// Returns the node as a client sees it at the wall-clock time `now_ms`, without children.
    pub fn show(&self, now_ms: i64) -> Node {
        let Record { dir, ttl_s, expires_unix_ms, .. } = self.record;
        let remaining_s = expires_unix_ms.map_or(0, |ms| (ms - now_ms + 999) / 1_000);

        Node {
            key: self.path.clone(),
            value: (!dir).then(|| self.value.clone()),
            dir,
            expiration: expires_unix_ms.and_then(format_time),
            ttl: remaining_s.max(1).min(ttl_s.unwrap_or(0)),
            nodes: Vec::new(),
            // As in etcd, only the event shows the index of a directory's update.
            modified_index: if dir { self.created() } else { self.revision },
            created_index: self.created(),
        }
    }
}

/// A node in etcd's JSON format.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Node {
    #[serde(skip_serializing_if = "is_default")]
    pub(super) key: Path,
    #[serde(skip_serializing_if = "is_default", serialize_with = "as_text")]
    value: Option<Bytes>,
    #[serde(skip_serializing_if = "is_default")]
    dir: bool,
    #[serde(skip_serializing_if = "is_default")]
    expiration: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    ttl: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) nodes: Vec<Node>,
    #[serde(skip_serializing_if = "is_default")]
    modified_index: i64,
    #[serde(skip_serializing_if = "is_default")]
    created_index: i64,
}

impl Node {
    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len) + self.nodes.iter().map(Node::value_bytes).sum::<usize>()
    }
}

/// The result of a request, in etcd's JSON format.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Event {
    pub action: Action,
    pub node: Node,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prev_node: Option<Node>,
    /// The revision of the change or of the read.
    #[serde(skip)]
    pub index: i64,
}

impl Event {
    /// Returns the size of all values in the event.
    pub fn value_bytes(&self) -> usize {
        self.node.value_bytes() + self.prev_node.as_ref().map_or(0, Node::value_bytes)
    }

    pub(super) fn written(stored: &Stored, previous: Option<&Stored>, now_ms: i64) -> Event {
        Event {
            action: stored.record.action,
            node: Node { modified_index: stored.revision, ..stored.show(now_ms) },
            prev_node: previous.map(|previous| previous.show(now_ms)),
            index: stored.revision,
        }
    }

    pub(super) fn removed(action: Action, previous: &Stored, index: i64, now_ms: i64) -> Event {
        let node = Node {
            key: previous.path.clone(),
            dir: previous.record.dir,
            modified_index: index,
            created_index: previous.created(),
            ..Node::default()
        };

        let mut prev_node = previous.show(now_ms);
        if action == Action::Expire {
            prev_node.ttl = 0;
        }
        Event { action, node, prev_node: Some(prev_node), index }
    }
}

/// The value of the key `removal`.
#[derive(Serialize, Deserialize)]
pub(super) struct Removal {
    pub action: Action,
    pub path: Path,
}

/// Returns a time in the format of RFC 3339, or `None` if it is out of range.
pub fn format_time(unix_ms: i64) -> Option<String> {
    jiff::Timestamp::from_millisecond(unix_ms).ok().map(|time| format!("{time:.9}"))
}

pub(super) fn undecodable(key: &[u8]) -> Failure {
    Failure::Forbidden(format!("cannot decode the value of {}", key.escape_ascii()))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn as_text<S: Serializer>(value: &Option<Bytes>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&String::from_utf8_lossy(value.as_deref().unwrap_or_default()))
}
