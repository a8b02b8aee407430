//! A broker's load on Kafka's `UnifiedLog`, with one producer, one consumer and a final sync.
//!
//! The producer and the sender are in `BrokerLoad.java`. The batches, the volume, the receiver and the verification of the files
//! are those of the other candidates.

use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use kseg_io_backends::{Backend, StdBackend};

use super::consumers::{connect_error, spawn};
use super::receiver::{confirm, receive};
use crate::contest::{Slice, Watch, Work};
use crate::details::{Delivery, Details, Recorder};
use crate::error::{BenchError, expect};
use crate::jvm::Jvm;
use crate::reference::offset_count;
use crate::workload::driver::{Shared, join};
use crate::workload::folder::with_folder;
use crate::workload::verify::{Totals, verify};

/// The candidate. It must follow one that calibrates the volume.
pub(in crate::workload) struct Kafka {
    jvm: Jvm,
    shared: Rc<Shared>,
    partitions: usize,
    /// The time for which the JVM repeats the load before the first slice.
    warm_up: Duration,
    recorder: Recorder,
}

/// The measurements of the passes of one slice.
struct Measurement {
    watch: Watch,
    delivery: Delivery,
    jvm_cpu: Duration,
    device_reads: u64,
}

impl Kafka {
    pub(in crate::workload) fn new(
        jvm: Jvm,
        shared: Rc<Shared>,
        partitions: usize,
        warm_up: Duration,
    ) -> Kafka {
        Kafka { jvm, shared, partitions, warm_up, recorder: Recorder::default() }
    }

    fn write_volume(&self, bytes: u64) -> Result<Measurement, BenchError> {
        let mut measurement = Measurement {
            watch: Watch::new(Duration::ZERO),
            delivery: Delivery::default(),
            jvm_cpu: Duration::ZERO,
            device_reads: 0,
        };
        for bytes in self.shared.passes(bytes) {
            self.pass(bytes, &mut measurement)?;
        }
        Ok(measurement)
    }

    fn pass(&self, bytes: u64, into: &mut Measurement) -> Result<(), BenchError> {
        let source = &self.shared.source;
        let mut timed = Totals::default();
        while timed.bytes < bytes {
            timed.add(source.get(timed.batches as usize));
        }
        let mut stored = timed;
        for _ in 0..self.partitions {
            stored.add(source.get(0));
        }

        let backend = StdBackend::default();
        let root = self.shared.dir.join("workload");
        let dirs: Vec<_> = (0..self.partitions).map(|index| root.join(format!("append-{index}"))).collect();
        with_folder(backend.names(), &root, || {
            let socket = self.open(&root)?;
            self.run(socket, timed, into)?;

            self.jvm.call("broker-close")?;
            self.jvm.call("settle")?;
            verify(&backend, &dirs, stored)
        })
    }

    /// Creates the logs, each with the first batch of the source. Returns the consumer's socket.
    fn open(&self, root: &Path) -> Result<TcpStream, BenchError> {
        let source = &self.shared.source;
        let batches: Vec<_> = (0..source.len()).map(|index| &source.get(index)[..]).collect();
        let path = root.join("batches");
        fs::write(&path, batches.concat()).map_err(BenchError::io("write", &path))?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(connect_error)?;
        let port = listener.local_addr().map_err(connect_error)?.port();
        self.jvm.call(&format!("broker-open\t{}\t{}\t{port}", root.display(), self.partitions))?;
        self.jvm.call("settle")?;

        let (socket, _) = listener.accept().map_err(connect_error)?;
        Ok(socket)
    }

    /// Times the appends until the logs are synced and the consumer has every batch.
    fn run(&self, socket: TcpStream, appended: Totals, into: &mut Measurement) -> Result<(), BenchError> {
        let offsets = vec![offset_count(self.shared.source.get(0)); self.partitions];

        thread::scope(|scope| {
            let receiver = spawn(scope, move || receive(socket, offsets))?;
            into.watch.time(|| {
                let sent = self.jvm.call(&format!("broker-run\t{}", appended.batches));
                let (usage, delivery) = confirm(sent, join(receiver), appended)?;
                expect("the length of the JVM's answer", 2, usage.len() as u64)?;

                let records = delivery.records;
                into.jvm_cpu += Duration::from_nanos(usage[0]);
                into.device_reads += usage[1];
                into.delivery.merge(delivery);
                Ok(records)
            })
        })
    }
}

impl Work for Kafka {
    fn check(&mut self) -> Result<u64, BenchError> {
        // The first call builds and starts the JVM.
        self.jvm.call("settle")?;

        let start = Instant::now();
        while start.elapsed() < self.warm_up {
            self.write_volume(self.shared.pass_bytes)?;
        }
        Ok(0)
    }

    /// Returns `false`, because each pass compares its files with the source instead.
    fn is_comparable(&self) -> bool {
        false
    }

    fn slice(&mut self, at_least: Duration) -> Result<Slice, BenchError> {
        let rate = *self.shared.calibration.get().expect("an earlier candidate has run");
        let measurement = self.write_volume(self.shared.volume(rate, at_least))?;
        self.recorder.record_delivery(measurement.delivery, Some(measurement.device_reads));

        let mut slice = measurement.watch.stop();
        slice.cpu_seconds += measurement.jvm_cpu.as_secs_f64();
        Ok(slice)
    }

    fn take_details(&mut self) -> Option<Details> {
        Some(std::mem::take(&mut self.recorder).finish())
    }
}
