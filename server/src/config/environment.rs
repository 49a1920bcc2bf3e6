//! Environment variables with the server's prefixes that are not server settings: those that
//! `tenure lock` and similar commands set for the program that they run, and those that the
//! command-line client or another image reads.

use std::ffi::OsString;

use tenure_recipes::{ROOT, guard};

/// Variables that `tenure` sets for the commands that it runs, or reads itself.
const CLIENT_VARIABLES: [&str; 15] = [
    "TENURE_CACERT",
    "TENURE_CERT",
    "TENURE_ENDPOINTS",
    "TENURE_EPOCH",
    "TENURE_GUARD",
    "TENURE_INSTANCE",
    "TENURE_KEY",
    "TENURE_NEW_PASSWORD",
    "TENURE_OUTER_SESSIONS",
    "TENURE_PASSWORD",
    "TENURE_SERVICE",
    "TENURE_SESSION",
    "TENURE_TOKEN",
    "TENURE_USER",
    // Set by etcd's container images for other programs; etcd ignores it too.
    "ETCD_VERSION",
];

/// Removes the environment variables that are not server settings.
///
/// `TENURE_NAME` normally sets the member name. If the server inherited it from a command such as
/// `tenure lock`, it names a lock or election instead, and is removed with a warning.
pub(super) fn remove_client_variables(variables: &mut Vec<(String, OsString)>, warnings: &mut Vec<String>) {
    let grant_name = inherited_grant_name(variables);
    variables.retain(|(variable, value)| {
        if variable == "TENURE_NAME" && grant_name.as_deref().is_some_and(|grant_name| value == grant_name) {
            warnings.push(format!(
                "ignoring TENURE_NAME={value:?}, which names the lock or election that this server runs under; \
                 use --name to set the member name"
            ));
            return false;
        }
        !CLIENT_VARIABLES.contains(&variable.as_str())
    });
}

/// Returns the name of the lock or election that this process was started under, according to
/// `TENURE_GUARD`.
fn inherited_grant_name(variables: &[(String, OsString)]) -> Option<String> {
    let (_, text) = variables.iter().find(|(variable, _)| variable == "TENURE_GUARD")?;
    let guards = guard::parse(text.to_str()?).ok()?;
    // The guard's key is `lock/NAME/holder/...` or `election/NAME/term/...`.
    ROOT.segments(&guards.first()?.key)?.into_iter().nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the names of the variables that are kept, and the number of warnings.
    fn kept(variables: &[(&str, &str)]) -> (Vec<String>, usize) {
        let mut variables =
            variables.iter().map(|(name, value)| ((*name).to_owned(), OsString::from(value))).collect();
        let mut warnings = Vec::new();
        remove_client_variables(&mut variables, &mut warnings);
        (variables.into_iter().map(|(name, _)| name).collect(), warnings.len())
    }

    #[test]
    fn inherited_lock_name_is_not_the_member_name() {
        let key = ROOT.key(&["lock", "jobs/nightly", "holder", "1f", "2e"]);
        let guard = guard::text(&key, tenure_recipes::Token(7));
        let environment =
            |name| [("TENURE_GUARD", guard.as_str()), ("TENURE_NAME", name), ("TENURE_TOKEN", "7")];

        assert_eq!(kept(&environment("jobs/nightly")), (Vec::new(), 1));
        assert_eq!(
            kept(&environment("m1")),
            (vec!["TENURE_NAME".to_owned()], 0),
            "a name set by the operator is kept"
        );
        assert_eq!(kept(&[("TENURE_NAME", "jobs/nightly")]).0, ["TENURE_NAME"]);
    }

    #[test]
    fn client_certificate_variables_are_ignored() {
        let files = ["TENURE_CACERT", "TENURE_CERT", "TENURE_KEY"].map(|name| (name, "file.pem"));
        assert_eq!(kept(&files), (Vec::new(), 0));
        assert_eq!(kept(&[("TENURE_CERT_FILE", "file.pem")]).0, ["TENURE_CERT_FILE"]);
    }
}
