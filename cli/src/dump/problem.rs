//! The problem codes of `kseg dump`, which it shares with `kseg verify`.

pub(super) use kseg_log::verify::Problem;

/// Returns whether a finding is informational and does not affect the exit code.
pub(super) fn is_info(problem: Problem) -> bool {
    matches!(problem, Problem::PreallocTail | Problem::Skipped | Problem::IndexPadding | Problem::TimePadding)
}
