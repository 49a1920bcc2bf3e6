//! Checks whether a command can be started, without starting it. A job does this before it records
//! its start, so that a host with a missing script leaves the period to the other hosts. The same
//! check explains why a start has failed.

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
    search(program).map_err(|cause| Failure::from_exec_error(&program.to_string_lossy(), &cause))
}

/// Adds the likely cause to the `error` from starting `program`. Keeps the error's kind, which
/// determines the exit code.
pub fn explain(program: &OsStr, error: Error) -> Error {
    match search(program) {
        Err(cause) if cause.kind() == error.kind() => cause,
        _ => error,
    }
}

/// Searches for a file that can be run as `program`.
fn search(program: &OsStr) -> Result<(), Error> {
    let candidates: Vec<PathBuf> = if program.is_empty() || program.as_bytes().contains(&b'/') {
        vec![program.into()]
    } else {
        let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
        std::env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };

    // As in `execvp`, the search continues after a file that cannot be run.
    let mut cause = not_found(program);
    for candidate in candidates {
        match check_file(&candidate).and_then(|()| check_interpreter(&candidate)) {
            Ok(()) => return Ok(()),
            Err(error) if candidate.exists() || error.kind() == ErrorKind::PermissionDenied => cause = error,
            Err(_) => {}
        }
    }
    Err(cause)
}

/// Returns the error for a missing program. A name with whitespace is probably a shell command.
fn not_found(program: &OsStr) -> Error {
    let error = Error::from(Errno::NOENT);
    if !program.as_bytes().iter().any(u8::is_ascii_whitespace) {
        return error;
    }

    let hint = "no shell is used: pass the program and its arguments as separate words, or use sh -c '...'";
    Error::new(error.kind(), format!("{error}; {hint}"))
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
    let hint = if word.ends_with(b"\r") {
        "; the script has Windows line endings (CRLF): convert them to LF"
    } else {
        ""
    };
    check_file(interpreter).map_err(|error| {
        Error::new(error.kind(), format!("interpreter {}: {error}{hint}", interpreter.display()))
    })
}
