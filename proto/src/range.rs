//! The bounds of key ranges, as etcd's API expects them.

/// Returns the exclusive `range_end` that selects all keys with this prefix. For a prefix that is empty
/// or all `0xff`, returns `\0`, which means no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Returns the smallest key that sorts after `key`.
pub fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}
