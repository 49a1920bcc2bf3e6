//! Remembers the root password that a member last found in its environment, so that it notices a change.

use bytes::Bytes;
use tenure_disk::Disk;
use tenure_proto::internal::StoredUser;

use crate::data_dir::{DataDir, Error, read_message};

const FILE: &str = "ROOT_PASSWORD_HASH";

/// Returns the bcrypt hash of that password, or `None` if the member has stored none.
pub fn read(data_dir: &DataDir) -> Result<Option<Bytes>, Error> {
    Ok(read_message::<StoredUser>(data_dir.path(), FILE)?.map(|user| user.password_hash))
}

pub fn write(disk: &dyn Disk, data_dir: &DataDir, password_hash: Bytes) -> Result<(), Error> {
    data_dir.write_message(disk, FILE, &StoredUser { password_hash, ..StoredUser::default() })
}
