//! An index of names by their DNS labels, for what a lookup of one key cannot tell: which names are
//! meant if they differ in case or in their separators, and whether there are names below a name
//! (RFC 8020).

use std::collections::BTreeMap;
use std::ops::Bound;

/// Names by their lower-case labels, which are joined from the last to the first with `/`.
pub struct Catalog {
    names: BTreeMap<String, Vec<String>>,
    /// The store's revision before the names were read.
    pub revision: i64,
    pub auth_enabled: bool,
}

impl Catalog {
    pub fn new(revision: i64, auth_enabled: bool) -> Catalog {
        Catalog { names: BTreeMap::new(), revision, auth_enabled }
    }

    /// Makes `name` findable under `spelling`, after the names that already have the same labels.
    pub fn insert(&mut self, spelling: &str, name: &str) {
        let labels: Vec<&str> = spelling.split('/').flat_map(|segment| segment.rsplit('.')).collect();
        let names = self.names.entry(labels.join("/").to_ascii_lowercase()).or_default();
        if !names.iter().any(|other| other == name) {
            names.push(name.to_owned());
        }
    }

    /// Returns the names that these lower-case labels can stand for.
    pub fn get(&self, labels: &[String]) -> &[String] {
        self.names.get(&to_path(labels)).map_or(&[], Vec::as_slice)
    }

    /// Returns the labels of each DNS name that has several labels or several names.
    pub fn ambiguous(&self) -> impl Iterator<Item = Vec<String>> {
        let ambiguous = self.names.iter().filter(|(path, names)| names.len() > 1 || path.contains('/'));
        ambiguous.map(|(path, _)| path.rsplit('/').map(str::to_owned).collect())
    }

    /// Returns whether the labels of some name end with these, and have more before them.
    pub fn has_names_below(&self, labels: &[String]) -> bool {
        let prefix = to_path(labels) + "/";
        let mut following = self.names.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        following.next().is_some_and(|(path, _)| path.starts_with(&prefix))
    }
}

/// Joins labels with `/` in reverse order: `main.db` becomes `db/main`.
pub fn to_path(labels: &[String]) -> String {
    labels.iter().rev().map(String::as_str).collect::<Vec<_>>().join("/")
}
