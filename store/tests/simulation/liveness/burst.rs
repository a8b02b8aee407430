//! A writer appends as fast as it can, with Kafka's default size of segments. Once it has stopped, cleanup must make room again.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::Instant;
use kseg_io_backends::internal::env::simulation::{DESCRIPTOR_LIMIT, process};
use kseg_store::ErrorKind;

use super::device::Device;
use super::plan::{Api, KIB, LONG_TIME, LongWork, MIB, Plan, TABLE, Topic};
use super::subject::{Failure, Subject, is_disk_full};

/// The free space before the burst. A store rolls no segment below 4 MiB because of the space.
const ROOM: u64 = 10 * MIB;
/// The bytes per second of the disk, so that a burst is over between two checks.
const SPEED: u64 = 200 * MIB;
/// The size of the records that must fit after the cleanup.
const REFILL: u64 = 256 * KIB;
/// The time after which the program repeats a rejected append.
const RETRY_TIME: Duration = Duration::from_secs(5);

struct Burst {
    plan: Plan,
    device: Arc<Device>,
    value: Vec<u8>,
    /// Whether the program restarts after the burst, and whether it is killed for that.
    restarts: bool,
    is_killed: bool,
}

pub(super) fn check(plan: &Plan) -> Result<(), Failure> {
    let rng = &mut Rng::with_seed(plan.seed ^ 0xb0b5);
    let burst = Burst::new(plan, rng);

    burst.run(rng).map_err(|error| {
        let Burst { plan, restarts, is_killed, .. } = &burst;
        let topic = &plan.topics[0];
        let limits = format!("{} live bytes, retention {:?}", topic.live_bytes(), topic.retention_bytes);
        format!("{error} ({limits}, long {:?}, restarts: {restarts}, killed: {is_killed})", plan.long_work)
            .into()
    })
}

fn is_refusal(error: &Failure) -> bool {
    let kind = error.downcast_ref::<kseg_store::Error>().map(kseg_store::Error::kind);
    is_disk_full(error) || kind == Some(ErrorKind::PartitionFull)
}

impl Burst {
    fn new(plan: &Plan, rng: &mut Rng) -> Burst {
        let value_bytes = rng.u64(32 * KIB..128 * KIB);
        let mut topic = Topic {
            name: TABLE,
            segment_bytes: 1024 * MIB,
            index_bytes: 16 * KIB,
            dirty_ratio: 0.5,
            value_bytes,
            burst: 1,
            ..Topic::default()
        };
        if plan.api == Api::Store && rng.u8(..3) == 0 {
            // Retention keeps nearly as much as the cap allows.
            let cap = rng.u64(2 * MIB..ROOM / 2);
            topic.max_bytes = Some(cap);
            topic.retention_bytes = Some(cap / 100 * rng.u64(60..=87));
        } else {
            topic.keys = Some(rng.u64(ROOM / 10..ROOM * 4 / 10) / value_bytes);
        }

        let plan = Plan {
            speed: SPEED,
            long_work: rng.bool().then_some(LongWork::Compaction),
            long_work_start: Duration::ZERO,
            topics: vec![topic],
            ..plan.clone()
        };
        let device = Device::new(&Plan { topics: Vec::new(), ..plan.clone() });
        device.disk.set_capacity(None);

        let restarts = rng.bool();
        Burst {
            plan,
            device,
            value: vec![7; value_bytes as usize],
            restarts,
            is_killed: restarts && rng.bool(),
        }
    }

    fn run(&self, rng: &mut Rng) -> Result<(), Failure> {
        process(DESCRIPTOR_LIMIT, || -> Result<(), Failure> {
            let subject = self.open()?;
            self.device.disk.set_capacity(Some(self.device.disk.used_space() + ROOM));
            self.write(&subject, rng)?;

            match (self.restarts, self.is_killed) {
                (false, _) => self.refill(&subject)?,
                (true, false) => close(&subject)?,
                (true, true) => self.device.kill(),
            }
            Ok(())
        })?;

        if self.restarts { process(DESCRIPTOR_LIMIT, || self.refill(&*self.open()?)) } else { Ok(()) }
    }

    fn open(&self) -> Result<Arc<Subject>, Failure> {
        Subject::open(&self.plan, self.device.backend(), &self.plan.topics)
    }

    /// Offers the disk twice its size. Random keys leave a live record in most segments.
    fn write(&self, subject: &Subject, rng: &mut Rng) -> Result<(), Failure> {
        for _ in 0..2 * ROOM / self.value.len() as u64 {
            match subject.append(&self.plan.topics[0], rng.u32(..).into(), &self.value) {
                Err(error) if !is_refusal(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn refill(&self, subject: &Subject) -> Result<(), Failure> {
        let topic = &self.plan.topics[0];
        let started = Instant::now();
        let limit = LONG_TIME + 3 * (self.plan.interval + RETRY_TIME);

        for key in 0..REFILL.div_ceil(topic.value_bytes) {
            while let Err(error) = subject.append(topic, key, &self.value) {
                if !is_refusal(&error) || started.elapsed() > limit {
                    return Err(error);
                }

                if self.plan.api == Api::Log {
                    subject.compact(topic, None)?;
                }
                env::sleep(RETRY_TIME);
            }
        }
        close(subject)
    }
}

/// A close also returns the errors that background tasks had for lack of space.
fn close(subject: &Subject) -> Result<(), Failure> {
    subject.close().or_else(|error| if is_disk_full(&error) { Ok(()) } else { Err(error) })
}
