//! A store on a wrapper like `benches/examples/wrappers/counting.rs`.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::{env, fs, thread};

use kseg_io_backends::custom::{Request, Wrapped, Wrapper};
use kseg_store::{Record, Store, TopicConfig};

use crate::scratch::scratch;
use crate::skip::skip;

/// The directory and the backend of the traced process.
const DIR: &str = "KSEG_TEST_TRACED_DIR";
const SPEC: &str = "KSEG_TEST_TRACED_BACKEND";

#[derive(Debug, Default)]
struct Counting(AtomicU64);

impl Wrapper for Counting {
    const CHANGES_BYTES: bool = false;

    fn before(&self, request: &Request<'_>) {
        self.0.fetch_add(request.syncs, Relaxed);
    }
}

/// Creates, writes, rolls and closes a store, and returns the number of syncs that the wrapper has seen.
fn count_syncs(dir: &Path, spec: &str) -> u64 {
    let backend = Arc::new(Wrapped::new(kseg_io_backends::open(spec).unwrap(), Counting::default()));
    let store = Store::builder().custom_backend(backend.clone()).open(dir).unwrap();

    for name in ["a", "b"] {
        let topic = store.topic_with(name, TopicConfig::new().segment_bytes(1 << 20)).unwrap();
        let partition = topic.partition(0).unwrap();
        for size in [10, 400_000, 10, 400_000, 400_000, 10] {
            partition.append(Record::new(vec![7; size])).unwrap().wait().unwrap();
        }
    }
    store.close().unwrap();

    let files = fs::read_dir(dir.join("a-0")).unwrap().map(|entry| entry.unwrap().path());
    let segments = files.filter(|path| path.extension().is_some_and(|extension| extension == "log"));
    assert!(segments.count() > 1, "the log has rolled");
    backend.wrapper().0.load(Relaxed)
}

#[test]
fn a_wrapper_counts_the_same_syncs_as_strace() {
    if let (Ok(dir), Ok(spec)) = (env::var(DIR), env::var(SPEC)) {
        let dir = Path::new(&dir);
        let counted = count_syncs(&dir.join("store"), &spec);
        return fs::write(dir.join("counted"), counted.to_string()).unwrap();
    }
    if env::var_os("KSEG_EMULATOR").is_some()
        || !Command::new("strace").arg("true").output().is_ok_and(|output| output.status.success())
    {
        return skip("strace", "strace cannot trace this program");
    }

    // The trace must contain the call that is typical of each backend.
    for (spec, kind) in [("std", "fdatasync("), ("std,dsync=on", "RWF_DSYNC"), ("std,index=mmap", "fsync(")] {
        let dir = scratch();
        let output = Command::new("strace")
            .args(["-f", "-e", "trace=fsync,fdatasync,msync,syncfs,sync,pwritev2", "-o"])
            .arg(dir.path().join("trace"))
            .arg(env::current_exe().unwrap())
            .args(["--exact", thread::current().name().unwrap()])
            .env(DIR, dir.path())
            .env(SPEC, spec)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");

        let trace = fs::read_to_string(dir.path().join("trace")).unwrap();
        let is_sync = |line: &&str| ["sync(", "syncfs(", "RWF_DSYNC"].iter().any(|call| line.contains(call));
        let traced = trace.lines().filter(is_sync).count();
        let counted: usize = fs::read_to_string(dir.path().join("counted")).unwrap().parse().unwrap();

        println!("{spec}: {counted} syncs");
        assert!(trace.contains(kind), "{spec}: {trace}");
        assert_eq!(counted, traced, "{spec}: {trace}");
    }
}
