//! Tests against an S3 server. Run them with `cargo xtask ci --only s3`, which starts one on loopback.
#![cfg(not(loom))]

#[expect(dead_code, reason = "the other test target uses the rest")]
#[path = "../it/fixture.rs"]
mod fixture;
#[path = "../it/scratch.rs"]
mod scratch;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use kseg_archive::object_store::aws::{AmazonS3, AmazonS3Builder};
use kseg_archive::object_store::multipart::MultipartStore;
use kseg_archive::object_store::path::Path;
use kseg_archive::object_store::{self, ClientOptions, ObjectStore, ObjectStoreExt, PutMode};
use kseg_archive::{Archive, Error};
use kseg_store::{Durability, Store, TopicConfig};
use tokio::runtime::Runtime;

use crate::fixture::{Fixture, MIB, assert_records, fill, partition, small_segments, time};

fn variable(name: &str) -> String {
    std::env::var(format!("KSEG_S3_{name}")).expect("run these tests with `cargo xtask ci --only s3`")
}

fn endpoint() -> String {
    let endpoint = variable("ENDPOINT");
    assert!(endpoint.starts_with("http://127.0.0.1:"), "tests reach only loopback");
    endpoint
}

fn connect(url: &str, key_id: &str, secret: &str) -> Archive {
    let options = [
        ("AWS_ENDPOINT_URL", &*endpoint()),
        ("AWS_ACCESS_KEY_ID", key_id),
        ("AWS_SECRET_ACCESS_KEY", secret),
    ];
    Archive::open_with(url, options).unwrap().upload_interval(Duration::MAX).grace_period(Duration::ZERO)
}

/// A new prefix, and a client that accesses its objects directly.
struct Prefix {
    name: String,
    client: AmazonS3,
    runtime: Runtime,
}

impl Prefix {
    fn new() -> (Prefix, Fixture) {
        let (name, bucket) = (format!("tests/{:016x}", fastrand::u64(..)), variable("BUCKET"));
        let (key_id, secret) = (variable("KEY_ID"), variable("SECRET"));
        let archive = connect(&format!("s3://{bucket}/{name}"), &key_id, &secret);
        // SeaweedFS retries the lock on an object with a growing delay. The last of eight concurrent puts can wait
        // for longer than the default timeout of 30 seconds.
        let options = ClientOptions::new().with_allow_http(true).with_timeout(Duration::from_secs(180));
        let builder = AmazonS3Builder::new().with_endpoint(endpoint()).with_client_options(options);
        let builder =
            builder.with_bucket_name(bucket).with_access_key_id(key_id).with_secret_access_key(secret);
        let prefix = Prefix { name, client: builder.build().unwrap(), runtime: Runtime::new().unwrap() };
        (prefix, Fixture { archive, ..Fixture::new() })
    }

    /// Returns the objects whose name ends with `suffix`, sorted by file name.
    fn objects(&self, suffix: &str) -> Vec<Path> {
        let listing = self.client.list(Some(&self.name.as_str().into())).map_ok(|object| object.location);
        let mut paths: Vec<Path> = self.runtime.block_on(listing.try_collect()).unwrap();
        paths.retain(|path| path.as_ref().ends_with(suffix));
        paths.sort_by(|a, b| a.filename().cmp(&b.filename()));
        paths
    }

    fn get(&self, path: &Path) -> Vec<u8> {
        self.runtime.block_on(async { self.client.get(path).await?.bytes().await }).unwrap().into()
    }

    #[track_caller]
    fn assert_exact(&self, archive: &Archive) {
        let report = archive.verify(|_| {}).unwrap();
        assert!(report.problems.is_empty(), "{report:?}");
        assert_eq!(self.objects("").len(), report.objects + 3);
    }
}

/// Creates a store with `count` records in `events`.
fn write(fixture: &Fixture, config: TopicConfig, count: u64) {
    let store = fixture.plain();
    store.topic_with("events", config.durability(Durability::Buffered)).unwrap();
    fill(&partition(&store, "events"), count);
    store.close().unwrap();
}

#[test]
fn the_conditional_put_refuses_a_second_writer() {
    let (prefix, fixture) = Prefix::new();
    let path = Path::from(format!("{}/raced", prefix.name));
    let puts = (0..8_u8).map(|byte| prefix.client.put_opts(&path, vec![byte].into(), PutMode::Create.into()));
    let results = prefix.runtime.block_on(futures::future::join_all(puts));
    let winner = usize::from(prefix.get(&path)[0]);
    for (index, result) in results.iter().enumerate() {
        let is_refused = matches!(result, Err(object_store::Error::AlreadyExists { .. }));
        assert!(if index == winner { result.is_ok() } else { is_refused }, "{results:?}");
    }

    write(&fixture, small_segments(), 10);
    fixture.archive.push(fixture.path("data")).unwrap();
    fixture.archive.restore(fixture.path("copy")).unwrap();
    fill(&partition(&Store::open(fixture.path("copy")).unwrap(), "events"), 7);
    write(&fixture, small_segments(), 5);
    // The rival commits after the first writer has read the manifest, so only the conditional put can stop that one.
    let mut rival = None;
    let result = fixture.archive.pusher(fixture.path("data")).unwrap().push(|_| {
        rival.get_or_insert_with(|| fixture.archive.push(fixture.path("copy")));
    });
    rival.unwrap().unwrap();
    assert!(matches!(result, Err(Error::Refused { .. })), "{result:?}");
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..17);
}

#[test]
fn a_store_offloads_reads_back_and_is_restored() {
    let (prefix, fixture) = Prefix::new();
    let store = fixture.attached();
    store.topic_with("events", small_segments().local_retention_bytes(MIB)).unwrap();
    let events = partition(&store, "events");
    fill(&events, 8000);
    events.save_position("billing", 4000).unwrap();
    events.delete_before(1500).unwrap();
    store.flush_archive().unwrap();
    assert!(store.stats().partitions[0].local_start_offset >= 5000);
    assert_records(events.read_all().unwrap(), 1500..8000);
    assert_records(events.read_since(time(2345)).unwrap(), 2345..8000);
    store.close().unwrap();
    prefix.assert_exact(&fixture.archive);

    std::fs::remove_dir_all(fixture.path("data")).unwrap();
    let restored = fixture.restored();
    assert_eq!(restored.topic("events").unwrap().kafka_config()["local.retention.bytes"], MIB.to_string());
    assert_eq!(partition(&restored, "events").position("billing").unwrap(), Some(4000));
    assert_records(partition(&restored, "events").read_all().unwrap(), 1500..8000);
}

#[test]
fn the_next_push_aborts_an_interrupted_multipart_upload_and_repeats_it() {
    let (prefix, fixture) = Prefix::new();
    write(&fixture, TopicConfig::new(), 20_000);
    let mut pusher = fixture.archive.pusher(fixture.path("data")).unwrap();
    let push = || {
        pusher.push(|progress| {
            if progress.bytes > 12 * MIB {
                resume_unwind(Box::new(()))
            }
        })
    };
    catch_unwind(AssertUnwindSafe(push)).unwrap_err();
    let [note] = &prefix.objects(".multipart")[..] else { panic!("expected one unfinished upload") };
    let (id, path) =
        (String::from_utf8(prefix.get(note)).unwrap(), note.as_ref().replace(".multipart", "").into());
    let add_part = || prefix.runtime.block_on(prefix.client.put_part(&path, &id, 5, "part".into()));
    add_part().unwrap();

    assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().uploaded_segments, 1);
    let error = add_part().unwrap_err();
    assert!(error.to_string().contains("NoSuchUpload"), "{error}");
    prefix.assert_exact(&fixture.archive);
    let local = std::fs::read(fixture.path("data/events-0/00000000000000000000.log")).unwrap();
    assert!(local.len() as u64 > 16 * MIB && prefix.get(&prefix.objects(".log")[0]) == local);
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..20_000);
}

#[test]
fn a_prefix_may_contain_error_words_and_puts_may_have_checksums() {
    let (prefix, fixture) = Prefix::new();
    let options = [
        ("AWS_ENDPOINT_URL", endpoint()),
        ("AWS_ACCESS_KEY_ID", variable("KEY_ID")),
        ("AWS_SECRET_ACCESS_KEY", variable("SECRET")),
        ("AWS_CHECKSUM_ALGORITHM", "sha256".to_owned()),
    ];
    let url = format!("{}/InternalError/SlowDown", fixture.archive.url());
    let fixture = Fixture { archive: Archive::open_with(&url, options).unwrap(), ..fixture };

    write(&fixture, TopicConfig::new(), 10_000);
    assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().warnings, [""; 0]);
    prefix.assert_exact(&fixture.archive);
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..10_000);
}

#[test]
fn listings_of_more_than_a_thousand_objects_are_complete() {
    let (prefix, fixture) = Prefix::new();
    write(&fixture, small_segments(), 10);
    fixture.archive.push(fixture.path("data")).unwrap();
    let count = prefix.objects("").len();
    // The foreign objects fill the first page of the listing that finds the manifest.
    let names =
        (0..1010).flat_map(|n| [format!("topics/old/0/1-00000000/{n}.log"), format!("manifests/-{n}")]);
    let puts = futures::stream::iter(names).map(|name| {
        let (client, path) = (&prefix.client, Path::from(format!("{}/{name}", prefix.name)));
        async move { client.put(&path, "".into()).await.map(drop) }
    });
    prefix.runtime.block_on(puts.buffer_unordered(8).try_collect::<()>()).unwrap();
    assert_eq!(fixture.archive.push(fixture.path("data")).unwrap().removed_objects, 1010);
    assert_eq!((prefix.objects(".log").len(), prefix.objects("").len()), (1, count + 1010));
    assert_records(partition(&fixture.restored(), "events").read_all().unwrap(), 0..10);
}

#[test]
fn missing_and_altered_objects_are_reported_by_name() {
    let (prefix, fixture) = Prefix::new();
    write(&fixture, small_segments().local_retention_bytes(MIB), 6000);
    let store = fixture.attached();
    store.flush_archive().unwrap();
    let logs = prefix.objects(".log");
    let (mut altered, truncated) = (prefix.get(&logs[1]), prefix.get(&logs[2])[..100].to_vec());
    *altered.last_mut().unwrap() ^= 1;
    let damage = async {
        prefix.client.delete(&logs[0]).await?;
        prefix.client.put(&logs[1], altered.into()).await?;
        prefix.client.put(&logs[2], truncated.into()).await
    };
    prefix.runtime.block_on(damage).unwrap();
    let problems = fixture.archive.verify(|_| {}).unwrap().problems;
    assert_eq!(problems.len(), 3, "{problems:?}");
    let base = |log: &Path| log.filename().unwrap()[..20].parse::<u64>().unwrap();
    for (pair, problem) in logs.windows(2).zip(["missing", "damaged", "damaged"]) {
        let expected = format!("{}: the object is {problem}", pair[0]);
        assert!(problems.iter().any(|error| error.to_string().contains(&expected)), "{problems:?}");
        let error = partition(&store, "events").get(base(&pair[1]) - 1).unwrap_err();
        assert!(error.to_string().contains(&expected), "{error}");
    }
    let error = fixture.archive.restore(fixture.path("target")).unwrap_err();
    assert!(logs[..3].iter().any(|log| error.to_string().contains(log.as_ref())), "{error}");
}

#[test]
fn a_missing_bucket_and_wrong_credentials_are_explained_without_secrets() {
    let fixture = Fixture::new();
    write(&fixture, small_segments(), 1);
    let (bucket, key_id, secret) = (variable("BUCKET"), variable("KEY_ID"), variable("SECRET"));
    let cases = [
        ("absent", &*key_id, &*secret, "NoSuchBucket"),
        (&bucket, &key_id, "wrong-secret", "SignatureDoesNotMatch"),
        (&bucket, "wrong-key", &secret, "InvalidAccessKeyId"),
    ];
    for (bucket, key_id, secret, cause) in cases {
        let archive = connect(&format!("s3://{bucket}/refused"), key_id, secret);
        for error in [archive.push(fixture.path("data")).unwrap_err(), archive.contents().unwrap_err()] {
            let text = format!("{error} {error:?} {archive:?}");
            assert!(matches!(error, Error::Request { .. }) && text.contains(cause), "{text}");
            assert!(
                text.contains(archive.url()) && !text.contains(key_id) && !text.contains(secret),
                "{text}"
            );
        }
    }
}

/// Opening makes no request, and no handle is used.
#[test]
fn opening_without_complete_credentials_fails() {
    let partial = [
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", "key"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_WEB_IDENTITY_TOKEN_FILE", "/token"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &endpoint()),
    ];
    for option in partial {
        let result = Archive::open_with("s3://bucket/prefix", [("AWS_ENDPOINT_URL", &*endpoint()), option]);
        assert!(matches!(result, Err(Error::InvalidInput(_))), "{option:?}");
    }
}
