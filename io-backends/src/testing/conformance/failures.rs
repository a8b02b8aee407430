//! Collects the failures of a run, to report them together.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};

#[derive(Default)]
pub(super) struct Failures(RefCell<Vec<String>>);

impl Failures {
    pub(super) fn add(&self, message: String) {
        self.0.borrow_mut().push(message);
    }

    /// Runs a case, and records its panic.
    pub(super) fn run(&self, name: &str, case: impl FnOnce()) {
        let Err(panic) = catch_unwind(AssertUnwindSafe(case)) else { return };

        let formatted = panic.downcast_ref::<String>().map(String::as_str);
        let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
        self.add(format!("{name}: {}", message.unwrap_or("panicked")));
    }

    /// Panics with all failures, if there are any.
    pub(super) fn report(self) {
        let failures = self.0.into_inner();
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    }
}
