//! Finds this member's settings that do not fit the state of authentication.

use std::sync::Arc;

use parking_lot::Mutex;
use tenure_problems::{Code, Problem};
use tenure_proto::range::prefix_end;
use tenure_recipes::ROOT;
use tenure_state::Interval;

use crate::config::{Config, Names};
use crate::node::{Node, View};
use crate::process::readiness::Readiness;

pub struct Protection {
    name: String,
    view: Arc<View>,
    readiness: Readiness,
    /// The setting that asks for authentication.
    auth_setting: Option<String>,
    /// The keys of the names that DNS exposes only while authentication is disabled. Empty if this
    /// member serves no DNS, or has `--dns-names`.
    unlisted: Vec<Interval>,
    /// The variable whose new password is not that of `root`.
    pub ignored_variable: Mutex<Option<String>>,
}

impl Protection {
    pub fn new(node: &Node, config: &Config) -> Protection {
        let dns = &config.dns;
        let mut unlisted = Vec::new();
        if !dns.listen.is_empty() && dns.names == Names::AllUnlessAuthEnabled {
            let own = ["services", "election"].map(|kind| ROOT.below(&[kind]).0);
            let prefixes = own.into_iter().chain(dns.patroni.clone().map(String::into_bytes));
            unlisted.extend(prefixes.map(|prefix| Interval::new(&prefix, &prefix_end(&prefix))));
        }

        Protection {
            name: config.name.clone(),
            view: node.view.clone(),
            readiness: node.readiness.clone(),
            auth_setting: config.auth.initial_setting().map(str::to_owned),
            unlisted,
            ignored_variable: Mutex::default(),
        }
    }

    /// Returns whether this member's DNS has names that it would hide under authentication.
    pub fn has_unlisted_names(&self) -> bool {
        let machine = self.view.machine();
        let mut keys = self.unlisted.iter().flat_map(|interval| machine.index().range(interval));
        !self.view.auth_enabled() && keys.any(|(_, history)| history.live().is_some())
    }

    pub fn ignored_password(&self) -> Option<Problem> {
        let variable = self.ignored_variable.lock().clone().filter(|_| self.view.auth_enabled())?;
        let predicate = format!("has a new password in {variable}, but root still has its former one");
        Some(Problem::new(Code::PasswordIgnored, &self.name, predicate))
    }

    pub fn problem(&self) -> Option<Problem> {
        if self.view.auth_enabled() {
            let predicate = "serves DNS, but exposes no name, because authentication is enabled";
            return (!self.unlisted.is_empty()).then(|| Problem::new(Code::DnsEmpty, &self.name, predicate));
        }

        // Report nothing while this member starts, because it may be about to enable authentication.
        let setting = self.auth_setting.as_ref().filter(|_| self.readiness.is_serving())?;
        let predicate = format!("has authentication disabled, although member {} has {setting}", self.name);
        Some(Problem::new(Code::AuthDisabled, "", predicate))
    }
}
