//! Consistent copies of a store.
