//! Kafka's `UnifiedLog` in a JVM that runs `Peer.java` from `xtask/kafka`.

use std::cell::RefCell;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;

use super::{Candidate, Entry, Job, Visit, Work, batch_loop, store};
use crate::Result;
use crate::error::expect;
use crate::rows::{Ack, Workload};

pub(crate) const NAME: &str = "kafka";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../xtask/kafka/kafka");

/// A JVM that starts on first use and serves all rows.
#[derive(Default)]
pub(crate) struct Jvm(RefCell<Option<Child>>);

impl Jvm {
    /// Runs a command and returns its record counts.
    fn call(&self, command: &str) -> Result<Vec<u64>> {
        let mut child = self.0.borrow_mut();
        if child.is_none() {
            let started =
                Command::new(SCRIPT).arg("peer").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
            *child = Some(started.map_err(|error| format!("cannot run {SCRIPT}: {error}"))?);
        }
        let mut line = String::new();
        if let Some(Child { stdin: Some(stdin), stdout: Some(stdout), .. }) = &mut *child {
            stdin.write_all(format!("{command}\n").as_bytes())?;
            BufReader::new(stdout).read_line(&mut line)?;
        }
        let counts = line.trim_matches(['[', ']', '\n']).split(", ");
        counts
            .map(|count| count.parse().map_err(|_| format!("the JVM failed to run {command:?}").into()))
            .collect()
    }
}

impl Drop for Jvm {
    fn drop(&mut self) {
        // `wait` closes the JVM's input, which ends it.
        self.0.take().map(|mut child| child.wait());
    }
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
        if job.workload == Workload::Recover {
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
    fn open(&self) -> Result<Vec<u64>> {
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
            Workload::Recover => self.open(),
            _ => self.jvm.call(&format!("scan\t{nanos}")),
        }?);
        if job.workload == Workload::Recover && work.records != job.stored {
            // `read_back` is not called after an error, so close the log here.
            self.jvm.call("crash")?;
            expect("the number of recovered records", job.stored, work.records)?;
        }
        Ok(work)
    }

    fn settle(&self) -> Result<()> {
        self.jvm.call("settle").map(drop)
    }

    fn read_back(self: Box<Self>, _: &Job, visit: Visit<'_>) -> Result<()> {
        self.jvm.call("crash")?;
        batch_loop::read_files(&self.dir, visit)
    }
}
