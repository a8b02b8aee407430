//! The zeros that `zeroed=auto` writes after the appends of an unsynced stream.
//!
//! Most tests use the clock and the chunks of a simulation, because a pause on a busy machine would end a run.

use std::path::Path;
use std::sync::Arc;

use kseg_io_backends::custom::{Wrapped, Wrapper};
use kseg_io_backends::internal::env::simulation;
use kseg_io_backends::{
    Appender, Backend, Call, Done, Fault, Faulty, Gather, OpenHow, PowerLoss, RawFile, Through, Verdict,
    appender, open_appender,
};

use crate::fixtures;

const PATH: &str = "/0.log";
/// The largest chunk of a simulation.
const CHUNK: u64 = 4096;

fn disk(spec: &str) -> Faulty {
    Faulty::new(Arc::new(PowerLoss::imitating(spec.parse().unwrap(), 1)))
}

fn append(log: &dyn Appender, size: u64) {
    log.append(vec![1; size as usize].as_slice().into()).unwrap();
}

/// Returns the number of zeros after the appended bytes, and checks both.
fn zeros(file: &dyn RawFile, accepted: u64) -> u64 {
    let mut bytes = vec![9; file.len().unwrap() as usize];
    assert_eq!(file.read_at(&mut bytes, 0).unwrap(), bytes.len());

    let (data, padding) = bytes.split_at(accepted as usize);
    assert!(data.iter().all(|&byte| byte == 1) && padding.iter().all(|&byte| byte == 0));
    padding.len() as u64
}

fn padding(log: &dyn Appender) -> u64 {
    zeros(&**log.file(), log.marks().accepted())
}

/// Returns a file with a run whose last append ends 1,000 bytes into one of the largest chunks.
fn streaming(disk: &Faulty) -> Arc<dyn Appender> {
    let log = appender(disk.open(Path::new(PATH), OpenHow::CreateNew).unwrap(), 0).unwrap();
    append(&*log, 2 * CHUNK);
    append(&*log, 1000);
    log
}

#[test]
fn only_zeroed_auto_pads_a_stream() {
    simulation::run(0, || {
        for (spec, expected) in [("default", CHUNK - 1000), ("std", 0), ("std,dirty=32m", 0)] {
            assert_eq!(padding(&*streaming(&disk(spec))), expected, "{spec}");
        }

        let log = open_appender(&disk("default"), Path::new(PATH)).unwrap();
        (0..4).for_each(|_| append(&*log, CHUNK + 1));
        assert_eq!(padding(&*log), 0);
    });
}

#[test]
fn a_seal_a_truncation_and_a_drop_remove_the_zeros() {
    simulation::run(0, || {
        let ends: [fn(Arc<dyn Appender>); 3] =
            [|log| _ = log.seal().unwrap(), |log| log.truncate(log.marks().accepted()).unwrap(), drop];

        for end in ends {
            let log = streaming(&disk("default"));
            let (file, accepted) = (Arc::clone(log.file()), log.marks().accepted());
            assert_eq!(log.read_at(&mut [0; 100], accepted - 10).unwrap(), 10);

            end(log);
            assert_eq!(zeros(&*file, accepted), 0);
        }
    });
}

#[test]
fn zeros_follow_an_append_that_ends_with_its_chunk() {
    simulation::run(0, || {
        for (is_synced, expected) in [(false, CHUNK), (true, 1)] {
            let log = streaming(&disk("default"));
            if is_synced {
                log.flush().unwrap();
            }

            append(&*log, CHUNK - 1000);
            assert_eq!(padding(&*log), expected);
        }
    });
}

#[test]
fn zeros_that_do_not_fit_fail_no_append() {
    simulation::run(0, || {
        let disk = disk("default");
        let log = streaming(&disk);

        disk.inject(Fault::on(Call::Write).error(Fault::ENOSPC));
        append(&*log, CHUNK);
        assert_eq!((disk.fired(), padding(&*log)), (1, 0));

        disk.set_space(Some(CHUNK + 500));
        append(&*log, CHUNK);
        assert_eq!(padding(&*log), 500);

        let accepted = log.marks().accepted();
        let refusal = log.append(vec![1; CHUNK as usize].as_slice().into()).unwrap_err();
        assert_eq!(refusal.verdict(), Verdict::NoSpace);
        assert_eq!((log.marks().accepted(), padding(&*log)), (accepted, 0));

        disk.set_space(None);
        append(&*log, 1000);
        assert_eq!(log.flush().unwrap(), accepted + 1000);
    });
}

#[test]
fn no_write_of_zeros_starts_at_a_size_limit_that_the_appends_keep() {
    /// Imitates `RLIMIT_FSIZE`.
    #[derive(Debug)]
    struct SizeLimit(u64);

    impl Wrapper for SizeLimit {
        const CHANGES_BYTES: bool = false;

        fn write_at(&self, file: &dyn RawFile, at: u64, data: Gather, through: Through) -> Done {
            assert!(at < self.0, "a write at {at} would raise SIGXFSZ");
            let mut bytes = data.parts().concat();
            bytes.truncate((self.0 - at) as usize);
            Done::written(file.write(at, Gather::from_vec(bytes), through).result, data)
        }
    }

    simulation::run(0, || {
        for (count, is_synced) in (1..=64).flat_map(|count| [(count, false), (count, true)]) {
            let disk = Wrapped::new(Arc::new(disk("default")), SizeLimit(count * 256));
            let log = appender(disk.open(Path::new(PATH), OpenHow::CreateNew).unwrap(), 0).unwrap();

            for _ in 0..count {
                append(&*log, 256);
                if is_synced {
                    log.flush().unwrap();
                }
            }
            assert_eq!((log.marks().accepted(), padding(&*log)), (count * 256, 0));
        }
    });
}

#[test]
fn a_short_write_of_a_padded_append_is_continued() {
    simulation::run(0, || {
        let disk = disk("default");
        let log = streaming(&disk);

        disk.inject(Fault::on(Call::Write).short(7));
        append(&*log, CHUNK);
        assert_eq!((disk.fired(), padding(&*log)), (1, 0));
    });
}

/// Streams to a real file in `dir`, and returns whether it was padded.
fn is_padded_in(dir: &Path) -> bool {
    let file = kseg_io_backends::open("default").unwrap().open(&dir.join("0.log"), OpenHow::CreateNew);
    let log = appender(file.unwrap(), 0).unwrap();

    let is_padded = (0..1000).any(|_| {
        append(&*log, 16_300);
        log.file().len().unwrap() > log.marks().accepted()
    });
    assert_eq!(is_padded, log.file().caps().plan.pads_streams);
    assert_eq!(padding(&*log) > 0, is_padded);

    log.seal().unwrap();
    assert_eq!(padding(&*log), 0);
    is_padded
}

#[test]
fn a_real_file_is_padded_if_its_plan_says_so() {
    is_padded_in(tempfile::tempdir().unwrap().path());
}

#[test]
fn btrfs_gets_no_zeros_because_it_would_write_them() {
    let Some(btrfs) = fixtures::on_loop("btrfs", 512, 400 << 20) else { return };
    assert!(!is_padded_in(btrfs.path()));
}
