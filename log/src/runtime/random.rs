//! Random numbers for ids, unique names and jitter.

/// A number that nobody foresees: std seeds its hashers with one.
pub(crate) fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    std::collections::hash_map::RandomState::new().build_hasher().finish()
}

/// A number that keeps names apart.
pub(crate) fn unique() -> u128 {
    u128::from(random()) << 64 | u128::from(random())
}
