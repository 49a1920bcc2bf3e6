//! An index of names by their DNS labels, for what a lookup of one key cannot tell: which name is
//! meant if it has capital letters, and whether there are names below a name (RFC 8020).

use std::collections::BTreeMap;
use std::ops::Bound;

/// Names by their lower-case labels, which are joined from the last to the first with `/`.
#[derive(Default)]
pub struct Catalog(BTreeMap<String, String>);

impl Catalog {
    /// Makes `name` findable under `spelling`, unless an earlier name has the same labels.
    pub fn insert(&mut self, spelling: &str, name: &str) {
        let labels: Vec<&str> = spelling.split('/').flat_map(|segment| segment.rsplit('.')).collect();
        self.0.entry(labels.join("/").to_ascii_lowercase()).or_insert_with(|| name.to_owned());
    }

    /// Returns the name that these lower-case labels stand for.
    pub fn get(&self, labels: &[String]) -> Option<&str> {
        self.0.get(&to_path(labels)).map(String::as_str)
    }

    /// Returns whether the labels of some name end with these, and have more before them.
    pub fn has_names_below(&self, labels: &[String]) -> bool {
        let prefix = to_path(labels) + "/";
        let mut following = self.0.range::<str, _>((Bound::Included(prefix.as_str()), Bound::Unbounded));
        following.next().is_some_and(|(path, _)| path.starts_with(&prefix))
    }
}

/// Joins labels with `/` in reverse order: `main.db` becomes `db/main`.
pub fn to_path(labels: &[String]) -> String {
    labels.iter().rev().map(String::as_str).collect::<Vec<_>>().join("/")
}
