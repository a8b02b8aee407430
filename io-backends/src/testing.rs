//! Test doubles and the conformance suite, enabled by the `testing` feature.

pub mod conformance;
mod double;
pub(crate) mod faulty;
pub(crate) mod metered;
pub(crate) mod power_loss;
pub(crate) mod watched;
