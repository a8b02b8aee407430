//! A broker on Kafka's `UnifiedLog`, with one producer and one tailing consumer.
//!
//! The producer, the sender and retention are in `BrokerLoad.java`. The batches, the sizes, the receiver, the monitor and the
//! verification of the files are those of the other candidates.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{slice, thread};

use bytes::Buf;
use kseg_io_backends::{Backend, StdBackend};

use super::run::{Broker, Observed, RETENTION_INTERVAL, Turn};
use crate::device::DeviceMeter;
use crate::error::{BenchError, expect};
use crate::jvm::Jvm;
use crate::reference::offset_count;
use crate::usage::{Meter, Usage};
use crate::workload::broker::{confirm, connect_error, ns_after, receive};
use crate::workload::continuous::load::Subject;
use crate::workload::continuous::recording::Recording;
use crate::workload::continuous::session::Appended;
use crate::workload::continuous::timeline::Timeline;
use crate::workload::continuous::{monitor, verify};
use crate::workload::threads::{Team, join, spawn};
use crate::workload::verify::Totals;

pub(super) struct Kafka {
    jvm: Jvm,
    warm_up: Duration,
    backend: StdBackend,
}

impl Kafka {
    pub(super) fn new(jvm: Jvm, warm_up: Duration) -> Kafka {
        Kafka { jvm, warm_up, backend: StdBackend::default() }
    }

    /// Creates and fills the logs. Returns the consumer's socket.
    fn open(&self, turn: &Turn<'_>) -> Result<TcpStream, BenchError> {
        let source = &turn.topic.source;
        assert_eq!(source.smallest(), source.largest(), "the JVM needs batches of equal size");
        let batches: Vec<_> = (0..source.len()).map(|index| &source.get(index)[..]).collect();
        let path = turn.root.join("batches");
        fs::write(&path, batches.concat()).map_err(BenchError::io("write", &path))?;

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(connect_error)?;
        let port = listener.local_addr().map_err(connect_error)?.port();
        let fill: Vec<_> = turn.fill.iter().map(usize::to_string).collect();
        self.jvm.call(&format!(
            "broker-open\t{}\t{port}\t{}\t{}\t{}\t{}\t{}",
            turn.root.display(),
            turn.topic.segment_bytes,
            turn.topic.retention_bytes,
            RETENTION_INTERVAL.as_millis(),
            turn.backlog_bytes,
            fill.join(","),
        ))?;

        let (socket, _) = listener.accept().map_err(connect_error)?;
        Ok(socket)
    }

    /// Runs the JVM's producer and sender, while threads of this process receive and observe.
    fn measure(&self, turn: &Turn<'_>, socket: TcpStream) -> Result<Observed, BenchError> {
        let (topic, schedule) = (&turn.topic, turn.schedule);
        let batch = topic.source.get(0);
        let offsets = turn.fill.iter().map(|&batches| batches as u64 * offset_count(batch)).collect();
        let team = Team::default();
        let stopped = || team.has_failed();

        let device = DeviceMeter::start(&turn.root);
        let meter = Meter::start();
        let (start, start_ns, counted_from_ns) =
            (Instant::now(), ns_after(Duration::ZERO), ns_after(turn.ramp()));
        let (mut series, answer, delivery) = thread::scope(|scope| {
            let (rolled, _) = mpsc::sync_channel(0);
            let stopped = &stopped;
            let observer = spawn(scope, move || {
                monitor::observe(slice::from_ref(topic), schedule, start, &rolled, stopped)
            })?;
            let receiver = spawn(scope, move || receive(socket, offsets, counted_from_ns))?;

            let command = format!("broker-run\t{start_ns}\t{}\t{}", schedule.step.as_nanos(), schedule.steps);
            let answer = team.note(self.jvm.call(&command));

            let batches = answer.as_ref().map_or(0, |answer| answer[0]);
            let appended = Totals { bytes: batches * batch.len() as u64, ..Totals::default() };
            let (answer, delivery) = confirm(answer, join(receiver), appended)?;
            Ok::<_, BenchError>((join(observer), answer, delivery))
        })?;
        let usage = meter.stop();
        let device = device.stop();

        // The answer has the number of batches, the bytes read from devices, and the CPU nanoseconds of each step.
        expect("the length of the JVM's answer", 2 + schedule.steps as u64, answer.len() as u64)?;
        for (point, &cpu_ns) in series.points.iter_mut().zip(&answer[2..]) {
            point.cpu_cores += Duration::from_nanos(cpu_ns).div_duration_f64(schedule.step);
            point.memory_bytes = None;
            point.open_files = None;
        }
        let usage = Usage { plain_calls: None, device_reads: Some(answer[1]), ..usage };

        let path = turn.root.join("appends");
        let mut timeline = Timeline::new(schedule);
        read_appends(&path, batch.len() as u64, &mut timeline).map_err(BenchError::io("read", &path))?;

        let recording = Recording {
            series,
            timelines: vec![timeline],
            written: vec![Vec::new()],
            delays: Vec::new(),
            usage,
            device,
        };
        Ok(Observed { recording, delivery })
    }
}

impl Broker for Kafka {
    fn backend(&self) -> &dyn Backend {
        &self.backend
    }

    fn warm_up(&self) -> Duration {
        self.warm_up
    }

    fn run(&self, turn: &Turn<'_>) -> Result<Observed, BenchError> {
        let socket = self.open(turn)?;
        let observed = self.measure(turn, socket)?;
        self.jvm.call("broker-close")?;
        // The compiler and the garbage collector must not run in the next candidate's turn.
        self.jvm.call("settle")?;

        let batches = observed.delivery.bytes as usize / turn.topic.source.largest();
        let partitions = turn.fill.len();
        let share = |partition: usize| (batches + partitions - 1 - partition) / partitions;
        let appended: Appended = (0..partitions)
            .map(|partition| (partition, 0..turn.fill[partition] + share(partition)))
            .collect();
        verify::topic(&self.backend, Subject::Log, &turn.topic, &appended)?;
        Ok(observed)
    }
}

/// Records the JVM's appends. For each, the file has its end since the start of the turn and its latency, in nanoseconds.
fn read_appends(path: &Path, batch_bytes: u64, timeline: &mut Timeline) -> io::Result<()> {
    let mut input = BufReader::new(File::open(path)?);
    let mut entry = [0; 16];

    while !input.fill_buf()?.is_empty() {
        input.read_exact(&mut entry)?;
        let mut fields = &entry[..];
        let end = Duration::from_nanos(fields.get_u64());
        let latency = Duration::from_nanos(fields.get_u64());
        timeline.record(end, latency, batch_bytes);
    }
    Ok(())
}
