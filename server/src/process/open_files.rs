//! Limits on the files and connections that this process may have open. Some are reserved, because
//! a member must stop if its log or store cannot open a file.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Maximum number of reserved descriptors. They cover two stores' tables (there are two while a
/// snapshot is installed), the segments of a long log, and the connections of the other members.
const RESERVE_MAX: u64 = 4096;

/// `OPEN_MAX` of macOS, which may refuse a higher soft limit even if there is no hard limit.
const MACOS_LIMIT_MAX: u64 = 10_240;

/// Raises the soft limit of open files, often only 1024, to the hard limit.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let target = match limit.maximum {
        // The hard limit is unlimited, which macOS does not accept as a soft limit.
        None if cfg!(target_os = "macos") => Some(self::limit().max(MACOS_LIMIT_MAX)),
        maximum => maximum,
    };
    if limit.current == target {
        return;
    }

    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: target, ..limit }) {
        tracing::warn!("cannot raise the limit of open files above {}: {error}", self::limit());
    }
}

/// Returns the maximum number of open files.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the lowest file descriptor that is reserved for storage and peers. The kernel assigns
/// the lowest free descriptor, so a client gets a reserved one only when all others are in use.
pub fn first_reserved(limit: u64) -> u64 {
    limit - (limit / 3).min(RESERVE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_a_third_of_the_limit_up_to_the_maximum() {
        assert_eq!([0, 256, 1024, 1 << 20].map(first_reserved), [0, 171, 683, (1 << 20) - 4096]);
    }
}
