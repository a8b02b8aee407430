//! The last field of a struct of options.

/// A value that other crates cannot name. Unlike `#[non_exhaustive]`, it allows `Options { field, ..Default::default() }`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[allow(unnameable_types, reason = "that is its purpose")]
pub struct Extensible(());
