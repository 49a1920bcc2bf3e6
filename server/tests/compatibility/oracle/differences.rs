//! Reads the page that lists intentional differences from etcd. The page is written for people, and
//! the test takes each line of it literally.
//!
//! ```text
//! ## txn/name_of_the_script
//! Why it differs.
//!
//!     - a line of ours
//!     + the line of etcd's in its place
//!
//! ## kv/another (not asked)
//! The reason why the script cannot run against etcd.
//! ```

use std::collections::BTreeMap;
use std::path::Path;

#[derive(Default)]
struct Entry {
    reason: String,
    lines: Vec<String>,
    was_run: bool,
    skip: bool,
}

const SKIP_SUFFIX: &str = " (not asked)";

#[derive(Default)]
pub struct Differences {
    entries: BTreeMap<String, Entry>,
}

impl Differences {
    pub fn read(path: &Path) -> Differences {
        let page =
            std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        Differences::parse(&page)
    }

    fn parse(page: &str) -> Differences {
        let mut entries = BTreeMap::new();
        for section in page.split("\n## ").skip(1) {
            let (name, body) = section.split_once('\n').unwrap_or((section, ""));
            let skip = name.ends_with(SKIP_SUFFIX);
            let name = name.trim_end_matches(SKIP_SUFFIX).trim();

            let mut entry = Entry { skip, ..Entry::default() };
            for line in body.lines() {
                match line.strip_prefix("    ") {
                    Some(difference) => entry.lines.push(difference.to_string()),
                    None => entry.reason.push_str(line),
                }
            }

            assert!(!entry.reason.trim().is_empty(), "{name}: a difference needs a reason");
            assert!(entries.insert(name.to_string(), entry).is_none(), "{name} is listed twice");
        }
        Differences { entries }
    }

    /// Returns false if the page says that the script cannot be run against etcd.
    pub fn is_runnable(&self, name: &str) -> bool {
        self.entries.get(name).is_none_or(|entry| !entry.skip)
    }

    /// Returns an error text for a difference that is not listed, or for a listed one that does not
    /// exist. Returns `None` if page and outputs agree.
    pub fn check(&mut self, name: &str, ours: &str, theirs: &str) -> Option<String> {
        let found = diff_lines(ours, theirs);
        let listed = match self.entries.get_mut(name) {
            Some(entry) => {
                entry.was_run = true;
                entry.lines.as_slice()
            }
            None => &[],
        };
        if found == listed {
            return None;
        }

        let indented: Vec<String> = found.iter().map(|line| format!("    {line}")).collect();
        Some(match (found.is_empty(), listed.is_empty()) {
            (true, _) => {
                format!("## {name}\nis listed as a difference, but etcd's output is equal: remove it")
            }
            (_, true) => format!("## {name}\n\n{}", indented.join("\n")),
            _ => format!("## {name}\n(listed otherwise)\n\n{}", indented.join("\n")),
        })
    }

    /// Returns errors for entries whose script does not exist or was not run.
    pub fn unused_entries(&self) -> impl Iterator<Item = String> {
        let unused = self.entries.iter().filter(|(_, entry)| !entry.was_run && !entry.skip);
        unused.map(|(name, _)| format!("## {name}\nis listed as a difference, but no such script was run"))
    }
}

/// Returns the lines that are only in one of the two texts, in order. Where a line changed, ours
/// comes first.
fn diff_lines(ours: &str, theirs: &str) -> Vec<String> {
    let ours: Vec<&str> = ours.lines().collect();
    let theirs: Vec<&str> = theirs.lines().collect();

    // `common[i][j]` is the length of the longest common subsequence of `ours[i..]` and
    // `theirs[j..]`.
    let mut common = vec![vec![0usize; theirs.len() + 1]; ours.len() + 1];
    for i in (0..ours.len()).rev() {
        for j in (0..theirs.len()).rev() {
            common[i][j] = if ours[i] == theirs[j] {
                common[i + 1][j + 1] + 1
            } else {
                common[i + 1][j].max(common[i][j + 1])
            };
        }
    }

    let mut i = 0;
    let mut j = 0;
    let mut lines = Vec::new();
    while i < ours.len() || j < theirs.len() {
        if i < ours.len() && j < theirs.len() && ours[i] == theirs[j] {
            (i, j) = (i + 1, j + 1);
        } else if i < ours.len() && (j == theirs.len() || common[i + 1][j] >= common[i][j + 1]) {
            lines.push(format!("- {}", ours[i]));
            i += 1;
        } else {
            lines.push(format!("+ {}", theirs[j]));
            j += 1;
        }
    }
    lines
}

#[test]
fn unlisted_or_outdated_etcd_differences_are_reported() {
    let page = "# Page\n\n## a/listed\nWhy.\n\n    - ours\n    + theirs\n\n## a/never (not asked)\nWhy.\n\n## a/gone\nWhy.\n";
    let check = |name, ours, theirs| Differences::parse(page).check(name, ours, theirs);
    assert_eq!(check("a/listed", "x\nours\ny", "x\ntheirs\ny"), None);
    assert_eq!(check("a/plain", "x", "x"), None);
    assert!(check("a/plain", "x", "y").unwrap().contains("    - x\n    + y"));
    assert!(check("a/listed", "x", "x").unwrap().contains("remove it"));
    assert!(check("a/listed", "ours", "others").unwrap().contains("listed otherwise"));

    let mut differences = Differences::parse(page);
    assert!(!differences.is_runnable("a/never") && differences.is_runnable("a/gone"));
    differences.check("a/listed", "ours", "theirs");
    assert_eq!(differences.unused_entries().count(), 1, "there is no script a/gone");
}
