//! Random numbers for ids, unique names and jitter.

/// Returns a random number derived from the standard library's hasher seed.
pub(crate) fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::collections::hash_map::RandomState::new().build_hasher().finish()
}

/// Returns 128 random bits for an id or a unique name.
pub(crate) fn unique() -> u128 {
    u128::from(random()) << 64 | u128::from(random())
}
