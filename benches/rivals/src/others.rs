//! Adapters for the other crates. Input structures are built before timing, and output buffers are reused if
//! the API allows it.

pub(crate) mod kafka_protocol;
pub(crate) mod krabka;
pub(crate) mod rskafka;
