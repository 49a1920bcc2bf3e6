//! Changes of users and roles, with etcd's checks in etcd's order. The caller has already checked
//! that the author has the role `root`.

use bytes::Bytes;
use tenure_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserGrantRoleRequest,
    AuthUserRevokeRoleRequest,
};
use tenure_proto::internal::auth_change::Change;
use tenure_proto::internal::{AuthEnable, PasswordChange, UserAdd};

use super::{Auth, AuthRefusal, NAME_BYTES_MAX, ROOT, Role, Secret, User};
use crate::change::Write;

type ChangeResult = Result<Vec<Write>, AuthRefusal>;

/// Refuses to add a user or role whose name the store cannot hold. This needs no feature level,
/// because earlier versions abort at such an entry instead of applying it.
pub fn check_name_length(change: &Change) -> Result<(), AuthRefusal> {
    match change {
        Change::UserAdd(UserAdd { name, .. }) | Change::RoleAdd(name) if name.len() > NAME_BYTES_MAX => {
            Err(AuthRefusal::NameTooLong)
        }
        _ => Ok(()),
    }
}

impl Auth {
    /// Applies a change to users, roles or settings, and returns the store writes. On error, the
    /// state is unchanged.
    pub(crate) fn change(&mut self, change: &Change) -> ChangeResult {
        check_name_length(change)?;

        // As in etcd, neither `Enable` nor a no-op increments the auth revision.
        let mut writes = match change {
            Change::Enable(enable) => return self.enable(enable),
            Change::SigningKey(key) => return Ok(self.store_signing_key(key)),
            Change::Disable(_) if !self.enabled => return Ok(Vec::new()),
            Change::Disable(_) => {
                self.enabled = false;
                // The revision that this change is about to get. Earlier tokens become invalid.
                self.disabled_at = self.revision + 1;
                Vec::new()
            }
            Change::UserAdd(user) => self.add_user(user)?,
            Change::UserDelete(name) => self.delete_user(name)?,
            Change::PasswordChange(change) => self.change_password(change)?,
            Change::UserGrantRole(grant) => match self.grant_role(grant)? {
                Some(writes) => writes,
                None => return Ok(Vec::new()),
            },
            Change::UserRevokeRole(revoke) => self.revoke_role(revoke)?,
            Change::RoleAdd(name) => self.add_role(name)?,
            Change::RoleDelete(name) => self.delete_role(name)?,
            Change::RoleGrantPermission(grant) => self.grant_permission(grant)?,
            Change::RoleRevokePermission(revoke) => self.revoke_permission(revoke)?,
        };

        self.revision += 1;
        writes.push(self.settings_write());
        Ok(writes)
    }

    /// Enables authentication, which needs a user `root` with the role `root`. Stores the signing
    /// key if there is none, even if authentication is already enabled, as after a restore.
    fn enable(&mut self, enable: &AuthEnable) -> ChangeResult {
        let mut writes = Vec::new();
        if !self.enabled {
            let root = self.users.get(ROOT).ok_or(AuthRefusal::RootUserMissing)?;
            if !root.roles.contains(ROOT) {
                return Err(AuthRefusal::RootRoleMissing);
            }
            self.enabled = true;
            writes.push(self.settings_write());
        }

        writes.extend(self.store_signing_key(&enable.signing_key));
        Ok(writes)
    }

    /// Stores the key that signs tokens, unless there is one.
    fn store_signing_key(&mut self, key: &Bytes) -> Vec<Write> {
        if self.signing_key().is_some() || key.is_empty() {
            return Vec::new();
        }

        self.signing_key = Secret(key.clone());
        vec![self.signing_key_write()]
    }

    fn add_user(&mut self, add: &UserAdd) -> ChangeResult {
        if add.name.is_empty() {
            return Err(AuthRefusal::UserEmpty);
        }
        if self.users.contains_key(&add.name) {
            return Err(AuthRefusal::UserExists);
        }

        let password_hash =
            if add.no_password { Secret::default() } else { Secret(add.password_hash.clone()) };
        let user = User {
            password_hash,
            no_password: add.no_password,
            // The revision that this change is about to get.
            credential: self.revision + 1,
            ..User::default()
        };
        self.users.insert(add.name.clone(), user);
        Ok(vec![self.user_write(&add.name)])
    }

    fn delete_user(&mut self, name: &str) -> ChangeResult {
        if self.enabled && name == ROOT {
            return Err(AuthRefusal::InvalidManagement);
        }
        self.users.remove(name).ok_or(AuthRefusal::UserNotFound)?;
        Ok(vec![self.user_write(name)])
    }

    /// Changes a user's password and invalidates the user's tokens. A `no_password` user gets a
    /// password only if `change.recovery` is set.
    fn change_password(&mut self, change: &PasswordChange) -> ChangeResult {
        let credential = self.revision + 1;
        let user = self.users.get_mut(&change.name).ok_or(AuthRefusal::UserNotFound)?;

        if !user.no_password || change.recovery {
            user.no_password = false;
            user.password_hash = Secret(change.password_hash.clone());
        }
        user.credential = credential;
        Ok(vec![self.user_write(&change.name)])
    }

    /// Grants a role to a user. Returns `None` if the user already has it.
    fn grant_role(&mut self, grant: &AuthUserGrantRoleRequest) -> Result<Option<Vec<Write>>, AuthRefusal> {
        let needs_record = grant.role != ROOT && !self.is_built_in(&grant.role);
        let user = self.users.get_mut(&grant.user).ok_or(AuthRefusal::UserNotFound)?;
        if needs_record && !self.roles.contains_key(&grant.role) {
            return Err(AuthRefusal::RoleNotFound);
        }
        let is_new = user.roles.insert(grant.role.clone());
        if !is_new {
            return Ok(None);
        }

        self.update_rights(&grant.user);
        Ok(Some(vec![self.user_write(&grant.user)]))
    }

    fn revoke_role(&mut self, revoke: &AuthUserRevokeRoleRequest) -> ChangeResult {
        if self.enabled && revoke.name == ROOT && revoke.role == ROOT {
            return Err(AuthRefusal::InvalidManagement);
        }

        let user = self.users.get_mut(&revoke.name).ok_or(AuthRefusal::UserNotFound)?;
        let was_granted = user.roles.remove(&revoke.role);
        if !was_granted {
            return Err(AuthRefusal::RoleNotGranted);
        }

        self.update_rights(&revoke.name);
        Ok(vec![self.user_write(&revoke.name)])
    }

    fn add_role(&mut self, name: &str) -> ChangeResult {
        if name.is_empty() {
            return Err(AuthRefusal::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(AuthRefusal::RoleExists);
        }

        self.roles.insert(name.to_owned(), Role::default());
        Ok(vec![self.role_write(name)])
    }

    /// Deletes a role and revokes it from all users.
    fn delete_role(&mut self, name: &str) -> ChangeResult {
        if self.enabled && name == ROOT {
            return Err(AuthRefusal::InvalidManagement);
        }
        self.roles.remove(name).ok_or(AuthRefusal::RoleNotFound)?;

        let mut writes = self.role_changed(name);
        for user in self.users_with_role(name) {
            if let Some(user) = self.users.get_mut(&user) {
                user.roles.remove(name);
            }
            writes.push(self.user_write(&user));
        }
        Ok(writes)
    }

    /// Grants a permission to a role, replacing any existing permission for the same key range.
    fn grant_permission(&mut self, grant: &AuthRoleGrantPermissionRequest) -> ChangeResult {
        let permission = grant.perm.as_ref().ok_or(AuthRefusal::PermissionNotGiven)?;
        let key = &permission.key;
        let range_end = &permission.range_end;
        // An empty `range_end` means a single key, and a zero byte means no upper bound.
        let is_empty_range = !range_end.is_empty() && *range_end != [0][..] && range_end <= key;
        if key.is_empty() || is_empty_range {
            return Err(AuthRefusal::InvalidManagement);
        }

        let role = self.roles.get_mut(&grant.name).ok_or(AuthRefusal::RoleNotFound)?;
        role.permissions.insert((key.clone(), range_end.clone()), permission.perm_type);
        Ok(self.role_changed(&grant.name))
    }

    fn revoke_permission(&mut self, revoke: &AuthRoleRevokePermissionRequest) -> ChangeResult {
        let role = self.roles.get_mut(&revoke.role).ok_or(AuthRefusal::RoleNotFound)?;
        let interval = (revoke.key.clone(), revoke.range_end.clone());
        role.permissions.remove(&interval).ok_or(AuthRefusal::PermissionNotGranted)?;
        Ok(self.role_changed(&revoke.role))
    }

    /// Recomputes the rights of the role's users, and returns the write for the role.
    fn role_changed(&mut self, name: &str) -> Vec<Write> {
        self.recompute_rights(|user| user.roles.contains(name));
        vec![self.role_write(name)]
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        let users = self.users.iter().filter(|(_, user)| user.roles.contains(role));
        users.map(|(name, _)| name.clone()).collect()
    }
}
