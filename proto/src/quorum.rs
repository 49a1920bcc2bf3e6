//! The size of a quorum.

/// Returns the smallest number of members that is more than half of `voters`.
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}
