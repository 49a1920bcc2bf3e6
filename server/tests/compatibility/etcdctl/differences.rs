//! Intentional differences between Tenure and etcd 3.5.1 in the output of etcdctl.
//! `differences.txt` has one paragraph for each:
//!
//! ```text
//! command: the line of the session, without its sign
//! clients: 3.4.23 3.5.1          (which etcdctl sees it)
//! says:    a text that Tenure's outcome contains
//! reason:  why
//! ```

use std::collections::BTreeMap;

use tenure_harness::Etcd;

pub struct Differences(Vec<Difference>);

pub struct Difference {
    command: String,
    pub expected_text: String,
}

impl Differences {
    /// Returns the differences that apply to this client release.
    pub fn for_client(client: Etcd) -> Differences {
        let paragraphs = include_str!("differences.txt").split("\n\n");
        let entries = paragraphs.map(fields).filter(|fields| !fields.is_empty());

        let mut differences = Vec::new();
        for fields in entries {
            let field = |name: &str| {
                fields.get(name).unwrap_or_else(|| panic!("differences.txt: no '{name}' in {fields:?}"))
            };
            assert!(!field("reason").is_empty(), "differences.txt: a difference needs a reason: {fields:?}");

            let mut clients = field("clients").split_whitespace();
            assert!(
                clients
                    .clone()
                    .all(|version| [tenure_harness::OLD.version, tenure_harness::NEW.version]
                        .contains(&version)),
                "differences.txt: unknown client in {fields:?}"
            );

            if clients.any(|version| version == client.version) {
                differences.push(Difference {
                    command: field("command").clone(),
                    expected_text: field("says").clone(),
                });
            }
        }
        Differences(differences)
    }

    pub fn find(&self, command: &str) -> Option<&Difference> {
        self.0.iter().find(|difference| difference.command == command)
    }
}

fn fields(paragraph: &str) -> BTreeMap<String, String> {
    let lines = paragraph.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
        .collect()
}
