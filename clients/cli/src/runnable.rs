//! Checks whether a command can be started, without starting it. A job does this before it records
//! its start, so that a host with a missing script leaves the period to the other hosts.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Error, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

use crate::failure::Failure;

/// The directories that C libraries search if PATH is not set.
const DEFAULT_PATH: &str = "/usr/local/bin:/bin:/usr/bin";
/// Length of a script's first line that Linux reads.
const SHEBANG_BYTES_MAX: u64 = 256;

/// Fails with the exit code that `exec` would cause if `program` is missing or not executable.
pub fn check(program: &OsStr) -> Result<(), Failure> {
    let candidates: Vec<PathBuf> = if program.is_empty() || program.as_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
        std::env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };

    // As in `execvp`, the search continues after a file that cannot be run.
    let mut cause = Error::from(Errno::NOENT);
    for candidate in candidates {
        match check_file(&candidate).and_then(|()| check_interpreter(&candidate)) {
            Ok(()) => return Ok(()),
            Err(error) if candidate.exists() || error.kind() == ErrorKind::PermissionDenied => cause = error,
            Err(_) => {}
        }
    }
    Err(Failure::from_exec_error(&program.to_string_lossy(), &cause))
}

fn check_file(path: &Path) -> Result<(), Error> {
    access(path, Access::EXEC_OK)?;
    if path.is_file() { Ok(()) } else { Err(Errno::ACCESS.into()) }
}

/// Checks the interpreter of a script. A script that was saved on Windows fails here, because the
/// carriage return is part of the interpreter's name.
fn check_interpreter(path: &Path) -> Result<(), Error> {
    // A binary may be executable without being readable.
    let mut head = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(SHEBANG_BYTES_MAX).read_to_end(&mut head));

    let Some(script) = head.strip_prefix(b"#!") else { return Ok(()) };
    let line = script.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let Some(word) = line.split(|byte| b" \t".contains(byte)).find(|word| !word.is_empty()) else {
        return Ok(());
    };

    let interpreter = Path::new(OsStr::from_bytes(word));
    check_file(interpreter)
        .map_err(|error| Error::new(error.kind(), format!("interpreter {}: {error}", interpreter.display())))
}
