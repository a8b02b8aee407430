//! Known faults of the store. A seed that meets one ends there, and does not fail the test.

use crate::plan::Config;
use crate::run::Outcome;

/// Returns the name of the known fault that explains a violation.
pub(crate) fn known_fault(_config: &Config, _outcome: &Outcome) -> Option<&'static str> {
    None
}
