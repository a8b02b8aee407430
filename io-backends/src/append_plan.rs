//! The settings that an engine passes to the appender of each file.

/// A strategy for preallocating space after the end of a file.
///
/// Each value is a step size in bytes. Unused space is released when the file is sealed or its appender is
/// dropped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Space {
    /// No preallocation. A queued append is then accepted without a check for space, so no built-in backend queues with it.
    #[default]
    None,
    /// Allocates blocks without changing the file length. A full disk is detected before an append is
    /// accepted.
    Blocks(u32),
    /// Like `Blocks`, but only for queued appends. An append that is written before it returns (on a blocking
    /// file, or below [`AppendPlan::at_once`]) detects a full disk itself.
    ///
    /// The value is the largest step. A step equals the bytes appended since the file was opened or trimmed, up to 256 KiB,
    /// and later a quarter of them.
    Queued(u32),
    /// Like `Queued`, and also for other appends to a large file.
    ///
    /// Once the file reaches 8 MiB, appends that are written immediately preallocate a quarter of its size, because that
    /// speeds up writes. They skip it if the disk is full, or if the last flush was less than a step ago,
    /// because it slows down syncs.
    Grown(u32),
    /// Allocates blocks and extends the file length. A flush trims the file to its contents.
    ///
    /// The steps grow like those of `Queued`. While flushes are frequent, they do not extend the length.
    Ahead(u32),
    /// Allocates blocks and fills them with zeros, so that appends change no metadata. The file is longer
    /// than its contents until it is sealed.
    Zeroed(u32),
}

/// The settings that control how an [`Appender`](crate::Appender) writes to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct AppendPlan {
    /// The preallocation strategy.
    pub space: Space,
    /// The maximum number of writes in flight, if the file supports concurrent writes. At least 1.
    pub depth: u32,
    /// The maximum size of one queued write, in bytes. With aligned writes, also the amount buffered before a
    /// write starts without a flush. A [padded](crate::Appender::allow_padding) commit can take four times as much.
    pub chunk: u32,
    /// The number of already written bytes to keep in memory even without readers, while the backend has room for them.
    pub tail: u32,
    /// The size of the cache that the aligned files of a built-in backend share.
    pub(crate) cache: u32,
    /// The size below which an append is written on the calling thread before it returns, or 0 for never.
    ///
    /// After a flush that covers two or more such appends, further ones are buffered and the next flush
    /// writes them together.
    pub at_once: u32,
    /// The size below which a flush of an aligned file uses an unaligned write, or 0 to always pad to whole
    /// blocks.
    ///
    /// A larger flush writes only its partial last block unaligned. This avoids padding and then trimming the
    /// file. The file must support unaligned writes. The appender never has both kinds in flight.
    pub unaligned: u32,
    /// Whether each write is durable on completion. See [`Through::Data`](crate::Through::Data).
    pub through: bool,
    /// Whether a commit should be one write-through call instead of a write and a sync, if all earlier writes are durable.
    ///
    /// The appender does so for aligned files, and `kseg-journal` for its frames.
    pub through_commits: bool,
    /// The number of new bytes after which kernel writeback is started, or 0 for never.
    pub write_behind: u32,
    /// Whether to write zeros ahead of the data while the file receives repeated small syncs.
    ///
    /// The zeros stay until the file is sealed or truncated, even if its appender is dropped. Ignored for files
    /// with aligned or concurrent writes.
    pub zeroed_auto: bool,
    /// The size below which a run of appends without a sync gets zeros and [`Advice::WillWrite`](crate::Advice::WillWrite) ahead
    /// of it, or 0 for never. Ignored for files with aligned or concurrent writes.
    pub prepare_below: u32,
    /// Whether to extend the writes of a long run of unsynced appends with up to 64 KiB of zeros, so that the page cache allocates
    /// large folios.
    ///
    /// The zeros stay until the file is sealed or truncated, or its appender is dropped. Ignored for files with aligned or
    /// concurrent writes.
    pub pads_streams: bool,
}

impl AppendPlan {
    /// The default plan: one write at a time, with no preallocation or buffering.
    pub const PLAIN: AppendPlan = AppendPlan {
        space: Space::None,
        depth: 1,
        chunk: 1 << 30,
        tail: 0,
        cache: 0,
        at_once: 0,
        unaligned: 0,
        through: false,
        through_commits: false,
        write_behind: 0,
        zeroed_auto: false,
        prepare_below: 0,
        pads_streams: false,
    };

    /// Returns the plan without the defaults that make a file longer than its contents.
    pub(crate) fn with_exact_len(self) -> AppendPlan {
        let space = match self.space {
            Space::Ahead(step) => Space::Queued(step),
            space => space,
        };
        AppendPlan { space, zeroed_auto: false, prepare_below: 0, pads_streams: false, ..self }
    }
}

impl Default for AppendPlan {
    fn default() -> Self {
        Self::PLAIN
    }
}
