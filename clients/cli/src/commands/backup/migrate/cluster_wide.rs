//! Copies what belongs to the whole cluster and to no key prefix: users, roles and policies. No
//! watch reports their changes, so they are copied before the keys and again at the cutover.

use super::copy::Migration;
use super::policies::PolicyCopy;
use super::rules::{CopyError, Existing};
use super::users::UserCopy;
use crate::failure::Failure;
use crate::output::warn;

pub struct ClusterWide {
    users: UserCopy,
    policies: PolicyCopy,
    /// The reason why the last copy omitted them.
    users_skipped: Option<String>,
    policies_skipped: Option<String>,
}

impl ClusterWide {
    /// Makes the first copy. Writes nothing if the target has conflicting users or policies.
    pub async fn start(
        migration: &Migration,
        existing: Existing,
        login: Option<String>,
    ) -> Result<ClusterWide, Failure> {
        let Migration { source, target, .. } = migration;
        let users = UserCopy::new(source.clone(), target, existing, login).await;
        let policies = PolicyCopy::new(source.clone(), target.clone(), existing);

        // Only a failure matters here. `copy` records the reason for a skip.
        skip_reason(users.check_target().await)?;
        skip_reason(policies.check_target().await)?;

        let mut cluster_wide = ClusterWide { users, policies, users_skipped: None, policies_skipped: None };
        cluster_wide.copy().await?;
        Ok(cluster_wide)
    }

    /// Copies and verifies the source's current state.
    pub async fn copy(&mut self) -> Result<(), Failure> {
        self.users_skipped = skip_reason(self.users.copy().await)?;
        self.policies_skipped = skip_reason(self.policies.copy().await)?;
        Ok(())
    }

    /// Returns whether either side is known to have authentication enabled.
    pub fn has_auth(&self) -> bool {
        self.users.has_auth()
    }

    /// Warns about everything that was not copied, and returns a short name for each omission.
    pub fn report(&self) -> Vec<String> {
        let mut omissions = Vec::new();
        for (subject, reason) in
            [("users and roles", &self.users_skipped), ("policies", &self.policies_skipped)]
        {
            if let Some(reason) = reason {
                warn(reason);
                omissions.push(subject.to_owned());
            }
        }

        let without_password = self.users.report();
        if !without_password.is_empty() {
            omissions.push(format!("the passwords of {}", without_password.join(", ")));
        }
        omissions
    }
}

/// Separates a copy that was skipped from one that failed.
fn skip_reason(result: Result<(), CopyError>) -> Result<Option<String>, Failure> {
    match result {
        Ok(()) => Ok(None),
        Err(CopyError::Skipped(reason)) => Ok(Some(reason)),
        Err(CopyError::Failed(failure)) => Err(failure),
    }
}
