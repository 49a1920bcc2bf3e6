//! The stored form of users, roles and settings: one record each.

use bytes::Bytes;
use prost::Message;
use tenure_proto::internal::{StoredAuth, StoredRole, StoredUser};

use super::{Auth, Role, Secret, User};
use crate::change::Write;
use crate::stored;

impl Auth {
    /// Serializes users, roles and settings canonically, so that states can be compared by their
    /// bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let users = self.users.keys().map(|name| self.user_write(name));
        let roles = self.roles.keys().map(|name| self.role_write(name));

        let mut bytes = Vec::new();
        for write in [self.settings_write(), self.signing_key_write()].into_iter().chain(users).chain(roles) {
            let Write::Meta { value: Some(value), .. } = write else { continue };
            bytes.extend((value.len() as u64).to_be_bytes());
            bytes.extend(value);
        }
        bytes
    }

    /// Returns the write for the authentication settings.
    pub(super) fn settings_write(&self) -> Write {
        let Auth { enabled, revision, disabled_at, .. } = *self;
        meta_write(Bytes::from_static(stored::AUTH), Some(StoredAuth { enabled, revision, disabled_at }))
    }

    pub(super) fn signing_key_write(&self) -> Write {
        Write::Meta { key: Bytes::from_static(stored::SIGNING_KEY), value: Some(self.signing_key.0.clone()) }
    }

    /// Returns the write for a user, which deletes its record if the user does not exist.
    pub(super) fn user_write(&self, name: &str) -> Write {
        let record = self.users.get(name).map(|user| StoredUser {
            name: name.to_owned(),
            password_hash: user.password_hash.0.clone(),
            no_password: user.no_password,
            roles: user.roles.iter().cloned().collect(),
            credential: user.credential,
        });
        meta_write(stored::user_key(name), record)
    }

    /// Returns the write for a role, which deletes its record if the role does not exist.
    pub(super) fn role_write(&self, name: &str) -> Write {
        let record = self
            .roles
            .get(name)
            .map(|role| StoredRole { name: name.to_owned(), permissions: role.permissions().collect() });
        meta_write(stored::role_key(name), record)
    }

    pub(crate) fn restore(&mut self, stored: StoredAuth) {
        let StoredAuth { enabled, revision, disabled_at } = stored;
        self.enabled = enabled;
        self.revision = revision;
        self.disabled_at = disabled_at;
    }

    pub(crate) fn restore_signing_key(&mut self, key: &[u8]) {
        self.signing_key = Secret(Bytes::copy_from_slice(key));
    }

    pub(crate) fn restore_user(&mut self, stored: StoredUser) {
        let StoredUser { name, password_hash, no_password, roles, credential } = stored;
        let user = User {
            password_hash: Secret(password_hash),
            no_password,
            roles: roles.into_iter().collect(),
            credential,
            ..User::default()
        };
        self.users.insert(name, user);
    }

    pub(crate) fn restore_role(&mut self, stored: StoredRole) {
        let permissions = stored.permissions.into_iter();
        let permissions =
            permissions.map(|granted| ((granted.key, granted.range_end), granted.perm_type)).collect();
        self.roles.insert(stored.name, Role { permissions });
    }

    /// Computes the rights of all users once everything is restored.
    pub(crate) fn finish_restore(&mut self) {
        self.recompute_rights(|_| true);
    }
}

fn meta_write(key: Bytes, record: Option<impl Message>) -> Write {
    Write::Meta { key, value: record.map(|record| record.encode_to_vec().into()) }
}
