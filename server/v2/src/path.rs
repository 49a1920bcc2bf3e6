//! Paths of nodes, and the keys that belong to them.

use std::fmt;

use serde::{Deserialize, Serialize};

pub(super) const NODES: &str = "/_tenure/v2/keys";
pub(super) const MORTAL: &str = "/_tenure/v2/mortal";
pub(super) const TIMERS: &str = "/_tenure/v2/timer";
pub(super) const REMOVAL: &str = "/_tenure/v2/removal";
pub(super) const SEQUENCE: &str = "/_tenure/v2/sequence";

/// Maximum number of segments. One transaction must be able to create all parents.
const DEPTH_MAX: usize = 48;
const BYTES_MAX: usize = 4_096;

/// A normalized path such as `/a/b`. That of the root is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Path(String);

impl Path {
    /// Resolves `.`, `..` and repeated slashes. Fails if the result exceeds a limit.
    pub fn parse(text: &str) -> Result<Path, String> {
        if text.len() > BYTES_MAX {
            return Err(format!("a key can have at most {BYTES_MAX} bytes, got {}", text.len()));
        }

        let mut segments = vec![""];
        for segment in text.split('/') {
            match segment {
                "" | "." => {}
                ".." => segments.truncate((segments.len() - 1).max(1)),
                name => segments.push(name),
            }
        }

        let depth = segments.len() - 1;
        if depth > DEPTH_MAX {
            return Err(format!("a key can have at most {DEPTH_MAX} segments, got {depth}"));
        }
        Ok(Path(segments.join("/")))
    }

    /// Returns the node whose TTL this key records, or `None` for any other key.
    pub fn of_ttl_key(key: &[u8]) -> Option<Path> {
        Path::of_key(MORTAL, key).or_else(|| Path::of_key(TIMERS, key))
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the range of keys that holds the node and its descendants.
    pub fn subtree(&self) -> (Vec<u8>, Vec<u8>) {
        (self.key(NODES), self.end(NODES))
    }

    pub(super) fn of_key(space: &str, key: &[u8]) -> Option<Path> {
        Some(Path(str::from_utf8(key).ok()?.strip_circumfix(space, '/')?.to_owned()))
    }

    pub(super) fn key(&self, space: &str) -> Vec<u8> {
        format!("{space}{self}/").into_bytes()
    }

    /// Returns the first key after those of all descendants.
    pub(super) fn end(&self, space: &str) -> Vec<u8> {
        format!("{space}{self}0").into_bytes()
    }

    /// Returns the first key that a descendant can have.
    pub(super) fn first_below(&self) -> Vec<u8> {
        format!("{NODES}{self}/\0").into_bytes()
    }

    /// Returns the paths from a child of the root down to this one.
    pub(super) fn lineage(&self) -> Vec<Path> {
        let ends = self.0.match_indices('/').map(|(at, _)| at).chain([self.0.len()]);
        ends.skip(1).map(|end| Path(self.0[..end].to_owned())).collect()
    }

    /// Returns the rest of this path after `ancestor`, or `None` if it does not lie below that.
    pub(super) fn below(&self, ancestor: &Path) -> Option<&str> {
        self.0.strip_prefix(&ancestor.0).filter(|rest| rest.starts_with('/'))
    }

    /// Returns whether listings and watches of `ancestor` omit this path.
    pub(super) fn is_hidden_from(&self, ancestor: &Path) -> bool {
        self.below(ancestor).is_some_and(|rest| rest.contains("/_"))
    }
}

impl fmt::Display for Path {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}
