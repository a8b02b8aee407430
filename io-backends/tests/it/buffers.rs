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
#[cfg(feature = "testing")]
fn the_buffers_of_all_files_share_one_limit() {
    const SIZE: usize = 8000;
    let batch = Bytes::from(fixtures::pattern(0, SIZE));

    for spec in ["std+direct,chunk=1m", "uring+direct,chunk=1m,depth=4"] {
        // This disk has no timer, so only the limit starts a write.
        let disk = kseg_io_backends::PowerLoss::imitating(spec.parse().unwrap(), 1);
        let logs = create_logs(&disk, Path::new("/"), 30);
        let unwritten = |log: &Arc<dyn Appender>| log.marks().accepted() - log.marks().stable();

        for _ in 0..10 {
            std::thread::scope(|scope| {
                for own in logs.chunks(15) {
                    scope.spawn(|| {
                        for log in own.iter().cycle().take(150) {
                            log.append(batch.clone().into()).unwrap();
                        }
                    });
                }
            });

            let held: u64 = logs.iter().map(unwritten).sum();
            assert!(held <= 16 << 20, "{spec}: {held} bytes");
        }

        drop(logs);
        for index in 0..30 {
            let contents = disk.names().read(Path::new(&format!("/{index}")), 1 << 20).unwrap();
            assert!(contents.unwrap() == batch.repeat(100), "{spec}");
        }
    }
}

#[test]
fn reserved_space_grows_with_the_appended_bytes() {
    for spec in ["std+direct", "uring+direct", "uring,inline=0"] {
        let dir = fixtures::on_disk();
        let Some(backend) = fixtures::backend(spec, dir.path()) else { continue };
        let logs = create_logs(&*backend, dir.path(), 1);

        for size in [100, 10_000, 100_000, 1_000_000, 3_000_000, 9_000_000] {
            let len = logs[0].append(Bytes::from(vec![7; size]).into()).unwrap().end;
            let allocated = fs::metadata(dir.path().join("0")).unwrap().blocks() * 512;
            let step = (len / 4).max(len.min(256 << 10));
            assert!((len..len + step + (32 << 10)).contains(&allocated), "{spec}: {allocated} for {len}");
        }
    }
}
