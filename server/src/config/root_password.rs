//! The password of `root` that the environment gives a new cluster. It is no flag, because other users
//! of the machine can read the arguments, and so it never reaches a message about a setting.

use std::ffi::OsString;
use std::fmt;
use std::path::Path;

use super::{Error, Files};

/// The limit of bcrypt.
pub const PASSWORD_BYTES_MAX: usize = 72;

/// Variables that set the root password. Those with `ETCD_` are the ones of Bitnami's image of etcd.
const VARIABLES: [&str; 4] =
    ["TENURE_ROOT_PASSWORD", "TENURE_ROOT_PASSWORD_FILE", "ETCD_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD_FILE"];

#[derive(Clone)]
pub struct RootPassword {
    pub variable: String,
    pub password: String,
}

impl fmt::Debug for RootPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.variable)
    }
}

/// Removes the variables of the password, and returns it. An empty variable usually comes from an
/// unset one in a Compose file, so it counts as unset only if the server `may_be_open`.
pub(super) fn take(
    variables: &mut Vec<(String, OsString)>,
    may_be_open: bool,
    files: Files<'_>,
) -> Result<Option<RootPassword>, Error> {
    let taken = variables.extract_if(.., |(variable, _)| VARIABLES.contains(&variable.as_str()));
    let (empty, given): (Vec<_>, Vec<_>) = taken.partition(|(_, value)| value.is_empty());
    let (variable, value) = match (&given[..], &empty[..]) {
        ([], [(variable, _), ..]) if !may_be_open => {
            let remedy = "set it, remove it, or set ALLOW_NONE_AUTHENTICATION=yes";
            return Err(Error::check(format!("{variable} is empty; {remedy}")));
        }
        ([], _) => return Ok(None),
        ([only], _) => only,
        ([(one, _), (other, _), ..], _) => {
            return Err(Error::check(format!("{one} and {other} are both set; remove one of them")));
        }
    };

    let password = if variable.ends_with("_FILE") {
        let path = Path::new(value);
        let bytes = files(path).map_err(|error| error.to_string());
        bytes.and_then(password_in_file).map_err(|reason| format!("{}: {reason}", path.display()))
    } else {
        value.to_str().ok_or_else(|| "the password is not UTF-8".to_owned()).and_then(checked)
    };
    let password = password.map_err(|reason| Error::check(format!("{variable}: {reason}")))?;
    Ok(Some(RootPassword { variable: variable.clone(), password }))
}

/// Returns the password in the content of a file, without what editors add.
pub fn password_in_file(bytes: Vec<u8>) -> Result<String, String> {
    let text = tenure_units::encoding::decode_text(bytes)?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err("the file is empty; write the root password into it".to_owned()),
        password if password.contains(['\r', '\n']) => {
            Err("the file has more than one line; leave only the password in it".to_owned())
        }
        password => checked(password),
    }
}

fn checked(password: &str) -> Result<String, String> {
    if password.trim_end() != password {
        return Err("the password ends with whitespace; remove that".to_owned());
    }
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(format!("the password is longer than {PASSWORD_BYTES_MAX} bytes"));
    }
    Ok(password.to_owned())
}
