//! The contiguous journal of commonware-storage, with items of variable size.
//!
//! It runs on its tokio runtime, behind a mutex, with 1 MiB buffers and no compression. Waiting threads share a `commit`.
//!
//! The journal writes a partial page only with a sync. It therefore keeps up to 4 KiB in memory in the unsynced rows, and does not run the
//! row with one record per write. It also skips the recovery row. Its own page cache is sized to hold the whole log, so its random reads
//! need no system call and no checksum.

use std::num::{NonZeroU64, NonZeroUsize};
use std::ops::Range;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use commonware_runtime::buffer::paged::{CacheRef, page_size};
use commonware_runtime::tokio::{self as runtime, Context};
use commonware_runtime::{BLOB_PAGE_SIZE, ReadOptions, Runner as _};
use commonware_storage::journal::contiguous::variable::{Config, Journal};
use commonware_storage::journal::contiguous::{Contiguous, Many};
use futures::TryStreamExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::Result;
use crate::candidates::Job;
use crate::candidates::driver::Adapter;
use crate::rows::{Ack, Workload};

/// The buffers and the cache of the crate's own benchmarks.
const BUFFER_BYTES: NonZeroUsize = NonZeroUsize::new(1 << 20).unwrap();
const CACHE_PAGES: NonZeroUsize = NonZeroUsize::new(10_000).unwrap();
/// With 1 KiB records, a section is as large as a segment of kseg.
const SECTION_ITEMS: NonZeroU64 = NonZeroU64::new(1 << 20).unwrap();
const FAILED: &str = "an earlier error closed the journal";

/// Returns whether the journal can run `workload`. It writes a partial page only with a sync, and recovers only its tail.
pub(super) fn runs(workload: Workload) -> bool {
    !matches!(
        workload,
        Workload::Recover | Workload::Reopen | Workload::Append { batch: 1, ack: Ack::Written, .. }
    )
}

pub(super) struct Log {
    state: Mutex<State>,
    /// Dropped after the journal.
    host: Host,
}

struct State {
    /// Each write consumes the journal, and returns it on success.
    journal: Option<Journal<Context, Bytes>>,
    committed: u64,
}

/// A thread that keeps commonware's runtime alive, which lasts only as long as its root task.
struct Host {
    handle: Handle,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Host {
    fn start(dir: &Path) -> Result<(Host, Context)> {
        let config = runtime::Config::default().with_storage_directory(dir);
        let (started, on_start) = mpsc::channel();
        let (stop, on_stop) = oneshot::channel();

        let thread = thread::spawn(move || {
            runtime::Runner::new(config).start(|context| async move {
                // Either fails only once the host is gone.
                let _ = started.send((Handle::current(), context));
                let _ = on_stop.await;
            });
        });

        let (handle, context) = on_start.recv()?;
        Ok((Host { handle, running: Some((stop, thread)) }, context))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            // A panic has printed its message.
            let _ = thread.join();
        }
    }
}

impl Log {
    /// Writes all full pages, without a sync.
    fn write(&self, state: &mut State) -> Result<()> {
        let journal = state.journal.take().ok_or(FAILED)?;
        state.journal = Some(self.host.handle.block_on(journal.snapshot())?.0);
        Ok(())
    }

    fn commit(&self, state: &mut State) -> Result<()> {
        let journal = state.journal.take().ok_or(FAILED)?;
        let journal = self.host.handle.block_on(journal.commit())?;

        state.committed = journal.size();
        state.journal = Some(journal);
        Ok(())
    }
}

impl Adapter for Log {
    fn open(job: &Job, dir: &Path) -> Result<Self> {
        // The journal keeps its pages out of the kernel's cache, so a cached log must fit into its own.
        let stored_pages =
            if job.workload.reads() { job.stored_bytes() / u64::from(BLOB_PAGE_SIZE) } else { 0 };
        let config = Config {
            partition: "journal".to_owned(),
            items_per_section: SECTION_ITEMS,
            compression: None,
            codec_config: (..).into(),
            page_cache: CacheRef::new(
                page_size(BLOB_PAGE_SIZE),
                CACHE_PAGES.saturating_add(stored_pages as usize),
            ),
            write_buffer: BUFFER_BYTES,
            replay_buffer: BUFFER_BYTES,
        };

        let (host, context) = Host::start(dir)?;
        let journal = host.handle.block_on(Journal::init(context, config))?;
        Ok(Log { state: Mutex::new(State { journal: Some(journal), committed: 0 }), host })
    }

    fn appender(&self, job: &Job, _: u64) -> impl FnMut(Range<u64>) -> Result<()> {
        let values = Bytes::from_owner(Arc::clone(&job.values.noise));
        let mut items = Vec::new();

        move |numbers| {
            items.clear();
            items.extend(numbers.map(|number| values.slice_ref(job.values.get(number))));

            let mut state = self.state.lock();
            let journal = state.journal.take().ok_or(FAILED)?;
            let (journal, last) = self.host.handle.block_on(journal.append_many(Many::Flat(&items)))?;
            state.journal = Some(journal);

            match job.workload.ack() {
                Ack::Ordered => Ok(()),
                Ack::Written => self.write(&mut state),
                Ack::Synced => {
                    // The journal has no group commit. Let the waiting threads append, so that one commit covers them.
                    MutexGuard::bump(&mut state);
                    if state.committed <= last { self.commit(&mut state) } else { Ok(()) }
                }
            }
        }
    }

    fn append_last(&self, job: &Job, thread: u64, numbers: Range<u64>) -> Result<()> {
        self.appender(job, thread)(numbers)?;
        self.write(&mut self.state.lock())
    }

    fn fill(&mut self, job: &Job) -> Result<()> {
        job.batches(1024).try_for_each(self.appender(job, 0))?;
        self.commit(&mut self.state.lock())
    }

    fn scan(&mut self, _: &Job, mut visit: impl FnMut(&[u8])) -> Result<()> {
        let journal = self.state.get_mut().journal.as_ref().ok_or(FAILED)?;
        self.host.handle.block_on(async {
            let batches = journal.replay(journal.bounds(), BUFFER_BYTES, ReadOptions::default()).await?;
            let mut batches = pin!(batches);
            while let Some(batch) = batches.try_next().await? {
                batch.items.iter().for_each(|item| visit(item));
            }
            Ok(())
        })
    }

    fn holds(&mut self, number: u64, expected: &[u8]) -> Result<bool> {
        let journal = self.state.get_mut().journal.as_ref().ok_or(FAILED)?;
        let item = match journal.try_read_sync(number) {
            Some(item) => item,
            None => self.host.handle.block_on(journal.read(number))?,
        };
        Ok(item == expected)
    }
}
