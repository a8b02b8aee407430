//! The deliberate faults that the loom models must catch.

/// An edit to one source file, and the model of the same crate that must fail because of it.
pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) file: &'static str,
    /// Text that occurs exactly once in the file.
    pub(super) find: &'static str,
    /// The new text. `$ON` is true while the fault is enabled, and `$OLD` stands for `find`.
    pub(super) replace: &'static str,
    pub(super) model: &'static str,
}

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "ticket-without-wake-up",
        file: "io-backends/src/ticket.rs",
        find: "self.changed.notify_all();",
        replace: "if !$ON { $OLD }",
        model: "a_ticket_loses_no_wake_up",
    },
    Fault {
        name: "durable-before-sync",
        file: "io-backends/src/append/fsync.rs",
        find: "let covered =",
        replace: "if $ON { marks.sync_to(target); } $OLD",
        model: "group_commit_acknowledges_nothing_before_its_sync",
    },
    Fault {
        name: "stable-before-write",
        file: "io-backends/src/append/marks.rs",
        find: "fn take(&self, to: u64) {",
        replace: "$OLD if $ON { self.settle(to); }",
        model: "tail_beside_readers_and_writes_that_complete_in_any_order",
    },
    Fault {
        name: "read-ignores-truncation",
        file: "io-backends/src/append/marks.rs",
        find: "self.cutting.load(Ordering::SeqCst)",
        replace: "if $ON { 0 } else { $OLD }",
        model: "a_read_beside_a_truncation_gives_no_zeros",
    },
    Fault {
        name: "slot-keeps-generation",
        file: "io-backends/src/engine/slot_table.rs",
        find: "slot.generation + 1",
        replace: "slot.generation + u64::from(!$ON)",
        model: "slots_of_operations_in_flight_are_freed_by_their_own_completion_alone",
    },
    Fault {
        name: "index-count-relaxed",
        file: "index/src/table.rs",
        find: "entries + 1, Ordering::Release",
        replace: "entries + 1, if $ON { Ordering::Relaxed } else { Ordering::Release }",
        model: "lookup_beside_append_is_never_wrong",
    },
    Fault {
        name: "evict-before-dequeue",
        file: "segment/src/eviction/queue.rs",
        find: "victim.usage().queued.store(false, Ordering::Relaxed);",
        replace: "if $ON { drop(entries); let closed = victim.try_evict(); $OLD \
                  if !closed { self.push(&victim); } continue; } $OLD",
        model: "a_reopen_during_eviction_is_never_lost",
    },
    Fault {
        name: "high-watermark-read-outside-lock",
        file: "log/src/partition/offsets.rs",
        find: "self.move_high_watermark(|current| current.max(offset))",
        replace: "if $ON { self.update_high_watermark(self.high_watermark().max(offset)) } else { $OLD }",
        model: "concurrent_commits_never_hide_a_record",
    },
    Fault {
        name: "flush-acknowledges-later-appends",
        file: "log/src/partition/group_commit.rs",
        find: "table.settle(durable, not)",
        replace: "table.settle(if $ON { self.log_end() } else { durable }, not)",
        model: "nothing_is_acknowledged_before_its_sync",
    },
    Fault {
        name: "reader-waits-without-recheck",
        file: "log/src/partition/waiters.rs",
        find: "this.is_ready()? { Poll::Ready(Ok(())) } else",
        replace: "!$ON && $OLD",
        model: "a_commit_wakes_a_waiting_reader",
    },
    Fault {
        name: "swap-ignores-truncation",
        file: "log/src/partition/segment_swap.rs",
        find: "if same && uncut {",
        replace: "if same && (uncut || $ON) {",
        model: "a_truncation_beside_a_swap_comes_before_it_or_after",
    },
    Fault {
        name: "shutdown-ignores-active-calls",
        file: "log/src/dir/shutdown.rs",
        find: "dir.calls.end();",
        replace: "if !$ON { $OLD }",
        model: "a_call_that_was_let_in_is_done_when_an_orderly_stop_returns",
    },
    Fault {
        name: "cleaner-stop-without-lock",
        file: "cleaner/src/manager/threads.rs",
        find: "let _shared = self.shared.lock();",
        replace: "let _shared = (!$ON).then(|| self.shared.lock());",
        model: "a_stop_wakes_whoever_backs_off",
    },
    Fault {
        name: "pause-without-wait",
        file: "cleaner/src/manager/pause.rs",
        find: "if shared.states.pause(partition)",
        replace: "$OLD || $ON",
        model: "a_pause_always_comes_and_no_round_runs_in_it",
    },
    Fault {
        name: "overlapping-commits",
        file: "store/src/queue.rs",
        find: "may_block && !state.committing",
        replace: "may_block && (!state.committing || $ON)",
        model: "batched_producers_get_their_own_offsets",
    },
    Fault {
        name: "full-queue-without-wake-up",
        file: "store/src/queue.rs",
        find: "current.blocked.drain(..).for_each(Waker::wake);",
        replace: "if !$ON { $OLD }",
        model: "a_producer_blocked_by_a_full_queue_resumes",
    },
    Fault {
        name: "visible-before-sync",
        file: "store/src/queue.rs",
        find: "let synced =",
        replace: "if $ON { self.log.advance_high_watermark(end); } $OLD",
        model: "a_failed_sync_reaches_every_producer",
    },
];
