//! The parts that an embedded log needs and Kafka's log lacks: the journal, its commits, the claims of the manifest and resume
//! points. `kseg-store` uses all of them.
//!
//! [`partition`], [`dir`] and [`dir_shared`] extend the modules of the same names in `kafka`, which calls only [`hooks`].

pub(crate) mod commit;
pub(crate) mod dir;
pub(crate) mod dir_shared;
pub(crate) mod hooks;
pub(crate) mod journal;
pub(crate) mod partition;
pub(crate) mod store_api;
