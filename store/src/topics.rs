//! The topics of an open store, their settings and the positions of their consumers.

pub(crate) mod catalog;
pub(crate) mod config;
pub(crate) mod dormant;
pub(crate) mod partitioner;
pub(crate) mod positions;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod slot;
