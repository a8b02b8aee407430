//! The description of a broker's load, and its candidates.

use std::sync::Arc;
use std::time::Duration;

use indicatif::HumanBytes;
use kseg_io_backends::Backend;

use super::kafka::Kafka;
use super::local::Local;
use super::run::{Broker, Steady};
use super::sizes::Sizes;
use crate::bench::{Bench, Scale};
use crate::contest::{Entrant, Work};
use crate::error::BenchError;
use crate::jvm::Jvm;
use crate::reference::available;
use crate::workload::candidates::require_logs;
use crate::workload::continuous::load::Subject;
use crate::workload::job::Job;
use crate::workload::spec::SyncPolicy;

/// The least data that the logs of a soak retain together, if the disk has room.
const SOAK_RETAINED_BYTES: u64 = 4 << 30;
const JVM_WARM_UP: Duration = Duration::from_secs(15);

/// A workload with consumers, and the sizes of its logs.
#[derive(Clone, Debug)]
pub(crate) struct BrokerLoad {
    pub(super) job: Job,
    pub(super) sizes: Sizes,
}

impl BrokerLoad {
    /// Returns the load of a soak, which retains several GiB.
    pub(crate) fn soak(job: &Job, bench: &Bench, duration: Duration) -> BrokerLoad {
        BrokerLoad::new(job, Sizes::of(job, bench, duration, SOAK_RETAINED_BYTES))
    }

    /// Returns the load for many turns of `duration`. It retains little, so that a turn starts soon.
    pub(crate) fn in_turns(job: &Job, bench: &Bench, duration: Duration) -> BrokerLoad {
        BrokerLoad::new(job, Sizes::of(job, bench, duration, 0))
    }

    fn new(job: &Job, sizes: Sizes) -> BrokerLoad {
        assert!(job.has_consumers(), "a broker's load has a tailing consumer");
        let mut job = job.clone();
        job.overlaps_syncs = false;
        BrokerLoad { job, sizes }
    }

    /// Returns the job of a measured turn. A running broker never waits for a final sync.
    pub(super) fn steady_job(&self) -> Job {
        let mut job = self.job.clone();
        if job.workload.sync == SyncPolicy::AtEnd {
            job.workload.sync = SyncPolicy::Never;
        }
        job
    }

    pub(crate) fn describe(&self) -> String {
        format!(
            "Log in a steady state: {}{}; segments of {} that are flushed in the background, about {} retained",
            self.steady_job().describe(),
            if self.job.has_lagging_consumer { ", 1 lagging consumer" } else { "" },
            HumanBytes(self.sizes.segment_bytes),
            HumanBytes(self.sizes.stored_bytes()),
        )
    }

    pub(crate) fn disk_bytes(&self) -> u64 {
        self.sizes.disk_bytes()
    }

    /// Returns a candidate for each file backend, followed by the fastest bare loop with `write` and `sendfile`.
    pub(crate) fn against_bare_loop(&self, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        let variant = |backend: Arc<dyn Backend>| {
            let name = backend.name().to_owned();
            (name, self.work(Local { backend, subject: Subject::Bare }, bench))
        };
        let variants = available(self.job.sendfile_interfaces(), bench.dir())?.into_iter().map(variant);
        self.against(bench.fastest(variants.collect()), bench)
    }

    /// Returns a candidate for each file backend, followed by Kafka's log classes.
    pub(crate) fn against_kafka(&self, bench: &Bench, jvm: Jvm) -> Result<Vec<Entrant>, BenchError> {
        assert!(!self.job.has_lagging_consumer, "the JVM has only the tailing consumer");
        let warm_up = if bench.scale() == Scale::TINY { Duration::ZERO } else { JVM_WARM_UP };

        let work = self.work(Kafka::new(jvm, warm_up), bench);
        self.against(Entrant { name: "Kafka's log".to_owned(), reference: None, goal: None, work }, bench)
    }

    fn against(&self, reference: Entrant, bench: &Bench) -> Result<Vec<Entrant>, BenchError> {
        require_logs(bench)?;
        let backends = bench.file_backends()?;

        let entrant = |backend: &Arc<dyn Backend>| Entrant {
            name: backend.name().to_owned(),
            reference: Some(backends.len()),
            goal: self.job.goal,
            work: self.work(Local { backend: Arc::clone(backend), subject: Subject::Log }, bench),
        };
        Ok(backends.iter().map(entrant).chain([reference]).collect())
    }

    fn work(&self, broker: impl Broker + 'static, bench: &Bench) -> Box<dyn Work> {
        Box::new(Steady::new(self.clone(), Box::new(broker), bench))
    }
}
