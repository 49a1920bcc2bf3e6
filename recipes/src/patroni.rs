//! The versions of Patroni that need `--legacy-etcd-auth` if they have a password.

/// The first version that logs in before it lists the members, and again before a renewal.
const ALWAYS_LOGS_IN: [u32; 3] = [4, 1, 1];

/// Returns whether this version, such as `3.0.2`, sends those requests without a valid login.
pub fn needs_legacy_auth(version: &str) -> bool {
    let numbers: Result<Vec<u32>, _> = version.split('.').take(3).map(str::parse).collect();
    numbers.is_ok_and(|numbers| numbers[..] < ALWAYS_LOGS_IN[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert_eq!(["2.0", "3.0.2", "4.0.10", "4.1.0"].map(needs_legacy_auth), [true; 4]);
        assert_eq!(["4.1.1", "4.10.0", "10.0.0", "", "next"].map(needs_legacy_auth), [false; 5]);
    }
}
