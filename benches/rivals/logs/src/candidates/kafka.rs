//! Kafka's `UnifiedLog` in a JVM that runs `Peer.java` from `xtask/kafka`.

use std::fs;
use std::path::PathBuf;
use std::rc::Rc;

use super::{Candidate, Entry, Job, Visit, Work, batch_loop, store};
use crate::Result;
use crate::error::{BenchError, expect};
use crate::rows::{Ack, Workload};
use crate::shared::jvm::Jvm;

pub(crate) const NAME: &str = "kafka";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../xtask/kafka/kafka");

/// Returns the JVM that serves all rows.
pub(crate) fn jvm() -> Rc<Jvm> {
    Rc::new(Jvm::new(SCRIPT.into()))
}

pub(super) fn entry(jvm: Rc<Jvm>) -> Entry {
    Entry::new(NAME, "`UnifiedLog`, direct buffers", move |job| {
        let log = Opened { jvm: jvm.clone(), dir: job.dir.join(NAME).join(store::PARTITION) };
        let values = job.dir.join("values");
        fs::write(&values, &job.values.noise)?;
        jvm.call(&format!("values\t{}\t{}\t{}", values.display(), job.values.len, job.workload.batch()))?;
        log.open()?;
        if job.workload.reads() {
            jvm.call(&format!("fill\t{}", job.stored))?;
        }
        if job.workload.recovers() {
            jvm.call("crash")?;
        }
        Ok(log)
    })
}

struct Opened {
    jvm: Rc<Jvm>,
    dir: PathBuf,
}

impl Opened {
    fn open(&self) -> std::result::Result<Vec<u64>, BenchError> {
        self.jvm.call(&format!("open\t{}", self.dir.display()))
    }
}

impl Candidate for Opened {
    fn run(&mut self, job: &Job) -> Result<Work> {
        let nanos = job.time.as_nanos();
        let work = Work::of_threads(match job.workload {
            Workload::Append { threads, ack, .. } => {
                self.jvm.call(&format!("append\t{nanos}\t{threads}\t{}", ack == Ack::Synced))
            }
            Workload::Get { .. } => self.jvm.call(&format!("get\t{nanos}")),
            Workload::Recover | Workload::Reopen => self.open(),
            _ => self.jvm.call(&format!("scan\t{nanos}")),
        }?);
        if job.workload.recovers() && work.records != job.stored {
            // `read_back` is not called after an error, so close the log here.
            self.jvm.call("crash")?;
            expect("the number of recovered records", job.stored, work.records)?;
        }
        Ok(work)
    }

    fn settle(&self) -> Result<()> {
        self.jvm.call("settle")?;
        Ok(())
    }

    fn read_back(self: Box<Self>, _: &Job, visit: Visit<'_>) -> Result<()> {
        self.jvm.call("crash")?;
        batch_loop::read_files(&self.dir, visit)
    }
}
