//! The memory and disk space that the appenders of one backend hold together.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kseg_io_backends::{Appender, Backend, OpenHow, appender};

use crate::fixtures;

fn create_logs(backend: &dyn Backend, dir: &Path, count: u32) -> Vec<Arc<dyn Appender>> {
    let create = |index: u32| backend.open(&dir.join(index.to_string()), OpenHow::CreateNew).unwrap();
    (0..count).map(|index| appender(create(index), 0).unwrap()).collect()
}

#[test]
fn the_buffers_of_all_files_share_one_limit() {
    // Appends of this size are not copied, so the references to one buffer count the memory.
    const SIZE: usize = 8000;
    for spec in ["std+direct,chunk=1m", "uring+direct"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let logs = create_logs(&*backend, dir.path(), 30);
        let batch: Arc<[u8]> = (0..SIZE).map(|position| (position % 251) as u8).collect();

        std::thread::scope(|scope| {
            for logs in logs.chunks(15) {
                scope.spawn(|| {
                    for log in logs.iter().cycle().take(1500) {
                        log.append(Bytes::from_owner(Arc::clone(&batch)).into()).unwrap();
                        let held = Arc::strong_count(&batch) * SIZE;
                        assert!(held < 17 << 20, "{spec}: {held} bytes");
                    }
                });
            }
        });

        drop(logs);
        assert_eq!(Arc::strong_count(&batch), 1, "{spec}");
        for index in 0..30 {
            assert!(fs::read(dir.path().join(index.to_string())).unwrap() == batch.repeat(100), "{spec}");
        }
    }
}

#[test]
fn reserved_space_grows_with_the_appended_bytes() {
    for spec in ["std+direct", "uring+direct", "uring,inline=0"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let logs = create_logs(&*backend, dir.path(), 1);

        for size in [100, 10_000, 100_000, 1_000_000, 3_000_000] {
            let len = logs[0].append(Bytes::from(vec![7; size]).into()).unwrap().end;
            let allocated = fs::metadata(dir.path().join("0")).unwrap().blocks() * 512;
            let step = (len / 4).max(len.min(256 << 10));
            assert!((len..len + step + (32 << 10)).contains(&allocated), "{spec}: {allocated} for {len}");
        }
    }
}
