//! Collects the events of a seed, and prints them if it breaks a rule.

use std::cell::{Cell, RefCell};
use std::fmt::{Arguments, Write};
use std::panic::catch_unwind;

use kseg_io_backends::internal::env::simulation;

use super::expected::Expected;

/// What a seed checks.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    /// A committed read returns exactly the committed records that cleanup has left.
    CommittedRead,
    /// A log has the batches of its history, except for what cleanup may remove.
    Batches,
    /// A follower copies only what continues its own history, and catches up.
    ReplicasAgree,
    RetryStoredOnce,
    FailedAppendChangesNothing,
    /// Durable records and deletions survive a crash.
    Durable,
    Aborts,
    Producers,
    Epochs,
    /// The last stable offset waits only for undecided transactions.
    Stable,
    /// A call fails only on a node with a fault.
    NoErrorWithoutFault,
}

// All threads of a simulation run on one new thread of the operating system.
thread_local! {
    static EVENTS: RefCell<String> = const { RefCell::new(String::new()) };
    static VIOLATION: Cell<Option<String>> = const { Cell::new(None) };
    static EXPECTED: Cell<Option<Expected>> = const { Cell::new(None) };
}

/// Adds a line to the events.
macro_rules! note {
    ($($text:tt)*) => { $crate::simulation::replicas::report::note(format_args!($($text)*)) };
}

/// Fails the seed unless the condition holds.
macro_rules! require {
    ($holds:expr, $rule:ident, $($text:tt)*) => {
        if !$holds {
            use $crate::simulation::replicas::report;
            report::violate(report::Rule::$rule, format_args!($($text)*));
        }
    };
}

pub(super) fn note(text: Arguments<'_>) {
    // An argument can take a lock, and thereby switch threads.
    let line = text.to_string();
    EVENTS.with_borrow_mut(|events| writeln!(events, "{line}").unwrap());
}

pub(super) fn violate(rule: Rule, text: Arguments<'_>) -> ! {
    let violation = format!("{rule:?}: {text}");
    note!("violates {violation}");
    VIOLATION.set(VIOLATION.take().or(Some(violation.clone())));
    panic!("{violation}");
}

/// Ends a seed that has met a known failure.
pub(super) fn end_as_expected(failure: Expected) -> ! {
    EXPECTED.set(Some(failure));
    panic!("expected failure {failure:?}");
}

/// Runs one seed. The events of a failure are printed if `KSEG_SEEDS` selects only that seed.
pub(super) fn passes(seed: u64, run: fn()) -> bool {
    let simulate = move || (catch_unwind(run).is_ok(), VIOLATION.take(), EXPECTED.take(), EVENTS.take());
    let (is_ok, violation, expected, events) =
        catch_unwind(|| simulation::run(seed, simulate)).unwrap_or_default();
    if is_ok {
        return true;
    }
    if let (None, Some(failure)) = (&violation, expected) {
        // The harness would hide the output of a test that passes.
        let _ = std::io::Write::write_fmt(
            &mut std::io::stderr(),
            format_args!("seed {seed}: expected failure {failure:?}\n"),
        );
        return true;
    }

    let only_this = format!("{seed}..{}", seed + 1);
    if std::env::var("KSEG_SEEDS").is_ok_and(|seeds| seeds == only_this) {
        print!("{events}");
    }
    println!("seed {seed} violates {}", violation.as_deref().unwrap_or("NoPanicOrHang"));
    println!("repeat it with: KSEG_SEEDS={only_this} cargo test -p kseg-cleaner simulation::replicas");
    false
}
