//! Compares the uploads and reads of `kseg-archive` with bare `object_store` loops.
//!
//! `cargo bench -p kseg-bench --bench archive` uses a `file://` archive in `TMPDIR`. Set `KSEG_BENCH_BUCKET` and the `AWS_*`
//! variables, including the endpoint, to use S3. Without `--bench`, as under `cargo test`, it runs one small local round.
//! Arguments are the sizes of the partition in MiB, by default 128 and 512.
//!
//! The references transfer the same files with the same part sizes and concurrency. They check and decode nothing.

#[path = "support/comparison.rs"]
mod comparison;

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use kseg_archive::Archive;
use kseg_archive::object_store::aws::AmazonS3Builder;
use kseg_archive::object_store::local::LocalFileSystem;
use kseg_archive::object_store::path::Path as ObjectPath;
use kseg_archive::object_store::{ObjectStore, ObjectStoreExt, PutPayload};
use kseg_store::{Durability, Record, Store, TopicConfig};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use self::comparison::Better;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const RECORD_BYTES: usize = 1000;
const PART_BYTES: u64 = 8 << 20;
const RANGE_BYTES: u64 = 4 << 20;
const REQUESTS: usize = 4;

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if let [mode, dir, url] = &arguments[..]
        && mode == "--memory"
    {
        return upload_and_read(Path::new(dir), url);
    }
    comparison::print_header("Bare `object_store` loop");
    if !comparison::is_full() {
        return Bench::new(None, 1 << 20, 1)?.run();
    }
    let (bucket, rounds) = (std::env::var("KSEG_BENCH_BUCKET").ok(), comparison::round_count()?);
    let named: Vec<usize> = arguments.iter().filter_map(|argument| argument.parse().ok()).collect();
    let sizes = if named.is_empty() { vec![128, 512] } else { named };
    sizes.into_iter().try_for_each(|mib| Bench::new(bucket.as_deref(), mib << 20, rounds)?.run())
}

struct Bench {
    data: PathBuf,
    bytes: u64,
    rounds: usize,
    url: String,
    objects: Arc<dyn ObjectStore>,
    prefix: ObjectPath,
    runtime: Runtime,
    temp: tempfile::TempDir,
}

impl Bench {
    fn new(bucket: Option<&str>, bytes: usize, rounds: usize) -> Result<Bench> {
        let temp = tempfile::tempdir()?;
        let (data, folder) = (temp.path().join("data"), format!("{}/bucket", temp.path().display()));
        let (url, objects): (_, Arc<dyn ObjectStore>) = match bucket {
            Some(bucket) => {
                let needed = ["AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
                if let Some(name) = needed.iter().find(|name| std::env::var_os(name).is_none()) {
                    return Err(format!("KSEG_BENCH_BUCKET needs {name}").into());
                }
                let client = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true);
                (format!("s3://{bucket}{folder}"), Arc::new(client.build()?))
            }
            None => (format!("file://{folder}"), Arc::new(LocalFileSystem::new().with_fsync(true))),
        };
        let store = Store::open(&data)?;
        let config = TopicConfig::new().segment_bytes(32 << 20).durability(Durability::Buffered);
        let events = store.topic_with("events", config)?.partition(0)?;
        // Random values, because some servers compress or deduplicate.
        let (mut random, mut value) = (fastrand::Rng::with_seed(1), [0; RECORD_BYTES]);
        for _ in 0..bytes / RECORD_BYTES {
            random.fill(&mut value);
            drop(events.append(Record::new(&value[..]))?);
        }
        events.flush_to_segments()?;
        let bytes = store.stats().partitions[0].bytes;
        store.topic("orders")?;
        store.close()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Bench { data, bytes, rounds, url, objects, prefix: ObjectPath::parse(folder)?, runtime, temp })
    }

    fn run(&self) -> Result<()> {
        let archive = Archive::open(&self.url)?;
        let speed = |work: &mut dyn FnMut() -> Result<()>| {
            let start = Instant::now();
            work().map(|()| self.bytes as f64 / 1e6 / start.elapsed().as_secs_f64())
        };
        self.compare("upload, MB/s", Better::Higher, 0.8, |is_kseg| {
            self.clear()?;
            speed(&mut || if is_kseg { Ok(archive.push(&self.data).map(drop)?) } else { self.upload(None) })
        })?;

        // The first turn is kseg's, and each copy takes as long as the latest upload.
        let mut duration = Duration::ZERO;
        self.compare("durable p99 during uploads, microseconds", Better::Lower, 0.5, |is_kseg| {
            self.clear()?;
            let builder = if is_kseg { Store::builder().archive(archive.clone()) } else { Store::builder() };
            let (store, start) = (builder.open(&self.data)?, Instant::now());
            let p99 = durable_p99(&store, || match is_kseg {
                true => Ok(store.flush_archive()?),
                false => self.upload(Some(duration)),
            })?;
            duration = if is_kseg { start.elapsed() } else { duration };
            store.close()?;
            Ok(p99)
        })?;

        // A process of its own, so that the peak excludes the references. It leaves all segments offloaded.
        self.clear()?;
        let mut child = Command::new(std::env::current_exe()?);
        let peak = child.arg("--memory").arg(&self.data).arg(&self.url).stderr(Stdio::inherit()).output()?;
        if !peak.status.success() {
            return Err("the memory measurement failed".into());
        }
        println!(
            "| {} MiB: peak memory, MiB | {} | - | - |",
            self.bytes >> 20,
            String::from_utf8(peak.stdout)?
        );
        let store = Store::builder().archive(archive).open(&self.data)?;
        self.compare("sequential read, MB/s", Better::Higher, 0.8, |is_kseg| {
            speed(&mut || if is_kseg { read(&store) } else { self.download() })
        })?;
        store.close()?;
        self.clear()
    }

    fn compare(
        &self,
        name: &str,
        better: Better,
        target: f64,
        mut turn: impl FnMut(bool) -> Result<f64>,
    ) -> Result<()> {
        let values =
            comparison::paired(2, 1, |done| done < self.rounds, |candidate, _| turn(candidate == 0))?;
        let name = format!("{} MiB: {name}", self.bytes >> 20);
        comparison::check(comparison::print_row(&name, better, &values), target);
        Ok(())
    }

    /// Removes all objects, and waits for the disk.
    fn clear(&self) -> Result<()> {
        let names = self.objects.list(Some(&self.prefix)).map_ok(|object| object.location).boxed();
        self.runtime.block_on(async { self.objects.delete_stream(names).try_collect::<Vec<_>>().await })?;
        let synced = Command::new("sync").arg("-f").arg(self.temp.path()).status()?;
        if synced.success() { Ok(()) } else { Err("sync failed".into()) }
    }

    /// Uploads the files of the partition, at an even rate if there is a `duration`.
    fn upload(&self, duration: Option<Duration>) -> Result<()> {
        let (permits, mut tasks) = (Arc::new(Semaphore::new(REQUESTS * PART_BYTES as usize)), Vec::new());
        let (start, mut sent) = (Instant::now(), 0);
        let mut read_part = |file: &mut File, left: u64| -> Result<_> {
            let due = duration.unwrap_or_default().mul_f64(sent as f64 / self.bytes as f64);
            std::thread::sleep(due.saturating_sub(start.elapsed()));
            let size = left.min(PART_BYTES);
            let mut bytes = Vec::with_capacity(size as usize);
            file.take(size).read_to_end(&mut bytes)?;
            sent += size;
            Ok((
                PutPayload::from(bytes),
                self.runtime.block_on(permits.clone().acquire_many_owned(size as u32))?,
            ))
        };
        for entry in fs::read_dir(self.data.join("events-0"))? {
            let (entry, objects) = (entry?, self.objects.clone());
            let (mut file, size) = (File::open(entry.path())?, entry.metadata()?.len());
            let path = self.prefix.clone().join(entry.file_name().to_string_lossy().as_ref());
            if size <= PART_BYTES {
                let (payload, permit) = read_part(&mut file, size)?;
                tasks.push(
                    self.runtime
                        .spawn(async move { Ok(objects.put(&path, payload).await.map(|_| drop(permit))?) }),
                );
                continue;
            }
            let (mut upload, mut parts) = (self.runtime.block_on(objects.put_multipart(&path))?, Vec::new());
            for position in (0..size).step_by(PART_BYTES as usize) {
                let (payload, permit) = read_part(&mut file, size - position)?;
                let part = upload.put_part(payload);
                parts.push(self.runtime.spawn(async move { part.await.map(|()| drop(permit)) }));
            }
            tasks.push(self.runtime.spawn(async move {
                for part in parts {
                    part.await??;
                }
                Result::Ok(upload.complete().await.map(drop)?)
            }));
        }
        tasks.into_iter().try_for_each(|task| self.runtime.block_on(task)?)
    }

    /// Reads all segments of the archive in order.
    fn download(&self) -> Result<()> {
        self.runtime.block_on(async {
            let mut objects: Vec<_> = self.objects.list(Some(&self.prefix)).try_collect().await?;
            objects.retain(|object| object.location.extension() == Some("log"));
            let requests = objects.into_iter().flat_map(|object| {
                (0..object.size).step_by(RANGE_BYTES as usize).map(move |start| {
                    let (client, path) = (self.objects.clone(), object.location.clone());
                    let range = start..object.size.min(start + RANGE_BYTES);
                    tokio::spawn(async move { client.get_range(&path, range).await })
                })
            });
            let mut replies = futures::stream::iter(requests).buffered(REQUESTS);
            while let Some(reply) = replies.next().await {
                std::hint::black_box(reply??);
            }
            Ok(())
        })
    }
}

fn read(store: &Store) -> Result<()> {
    let events = store.topic("events")?.partition(0)?;
    let (mut reader, mut count) = (events.read_all()?, 0);
    while let Some(record) = reader.next_ref()? {
        count += u64::from(record.value().is_some_and(|value| value.len() == RECORD_BYTES));
    }
    if count == events.end_offset() { Ok(()) } else { Err("records are missing".into()) }
}

/// Returns the p99 latency in microseconds of one durable writer, which appends each millisecond while `work` runs.
fn durable_p99(store: &Store, work: impl FnOnce() -> Result<()> + Send) -> Result<f64> {
    let (orders, mut latencies) = (store.topic("orders")?, Vec::new());
    std::thread::scope(|scope| {
        let (worker, mut due) = (scope.spawn(work), Instant::now());
        // Latencies count from the due time, so that a stall also counts for the appends that it delays.
        while !worker.is_finished() || latencies.is_empty() {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            orders.append(Record::new(&[0; 100][..]))?.wait()?;
            latencies.push(due.elapsed());
            due += Duration::from_millis(1);
        }
        worker.join().map_err(|_| "the upload panicked")?
    })?;
    latencies.sort_unstable();
    Ok(latencies[latencies.len() * 99 / 100].as_secs_f64() * 1e6)
}

/// Uploads and offloads the store, reads it back, and prints the peak memory in MiB.
fn upload_and_read(dir: &Path, url: &str) -> Result<()> {
    let store = Store::builder().archive(Archive::open(url)?).open(dir)?;
    store.topic_with("events", TopicConfig::new().local_retention_bytes(0))?;
    store.run_maintenance()?;
    store.flush_archive()?;
    if store.stats().partitions[0].bytes > 0 {
        return Err("segments are still on disk".into());
    }
    read(&store)?;
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    print!("{}", peak.ok_or("no VmHWM")? >> 10);
    Ok(store.close()?)
}
