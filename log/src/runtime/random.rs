//! Random numbers for ids, unique names and jitter.

pub(crate) use crate::sync::env::random;

/// Returns 128 random bits for an id or a unique name.
pub(crate) fn unique() -> u128 {
    u128::from(random()) << 64 | u128::from(random())
}
