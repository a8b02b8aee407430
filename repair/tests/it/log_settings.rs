//! A log without a data directory remembers the settings that its callers have set.

use std::sync::Arc;

use kseg_io_backends::{Call, Fault, Faulty, Loss, PowerLoss};
use kseg_log::config::{CleanupPolicy, ConfigOrigin};
use kseg_log::internal::own_files::SETTINGS;
use kseg_log::{Error, Log, LogConfig, LogDir, OpenOptions};
use kseg_repair::{Repair, Verifier};

use crate::support::*;

const DAY_MS: i64 = 86_400_000;
const ENOSPC: i32 = 28;
const COMPACT: (&str, &str) = ("cleanup.policy", "compact");

fn try_open(bench: &Bench, config: LogConfig) -> kseg_log::Result<Log> {
    Log::open_unreplicated(&bench.dir, OpenOptions { config, ..bench.options() })
}

/// Opens and closes the log, and returns the configuration that it had.
fn visit(bench: &Bench, config: LogConfig) -> Arc<LogConfig> {
    let log = try_open(bench, config).unwrap();
    log.close().unwrap();
    log.config()
}

fn remembered(bench: &Bench) -> Arc<LogConfig> {
    visit(bench, LogConfig::default())
}

#[test]
fn size_limit_alone_deletes_nothing_by_age() {
    let bench = Bench::new(&[("retention.bytes", "1073741824")]);
    let log = bench.open();
    lead(&log, 10, 1, 250);
    log.update_high_watermark(log.log_end_offset());

    bench.clock.set(365 * DAY_MS);
    log.delete_old_segments().unwrap();
    assert_eq!(log.log_start_offset().get(), 0);
}

#[test]
fn a_closed_log_has_a_file_even_without_settings() {
    let bench = Bench::new(&[]);
    assert_eq!(remembered(&bench).retention_ms, -1);
    let without_settings = contents(&bench, SETTINGS);

    visit(&bench, config(&[("retention.ms", "5")]));
    overwrite(&bench, SETTINGS, &without_settings);
    assert_eq!(remembered(&bench).retention_ms, -1);
}

#[test]
fn settings_of_every_open_survive_a_power_loss() {
    let disk = Arc::new(PowerLoss::new());
    let bench = Bench::on(disk.clone(), &[]);
    visit(&bench, config(&[COMPACT]));
    let _open = try_open(&bench, config(&[("retention.ms", "604800000")])).unwrap();

    let bench = Bench::on(Arc::new(disk.after(Loss::Everything)), &[]);
    assert_eq!(*remembered(&bench), config(&[COMPACT, ("retention.ms", "604800000")]));
}

#[test]
fn explicit_default_replaces_a_saved_value() {
    let bench = Bench::new(&[]);
    visit(&bench, config(&[COMPACT, ("retention.ms", "5"), ("retention.bytes", "5")]));

    visit(&bench, config(&[("cleanup.policy", "delete"), ("retention.bytes", "-1")]));
    assert_eq!(*remembered(&bench), config(&[("retention.ms", "5")]));

    visit(&bench, LogConfig { retention_ms: -1, ..LogConfig::default() });
    assert_eq!(*remembered(&bench), LogConfig::default());
}

#[test]
fn updated_config_replaces_the_saved_settings() {
    let bench = Bench::new(&[]);
    let log = try_open(&bench, config(&[("retention.ms", "5")])).unwrap();
    log.update_config(config(&[COMPACT])).unwrap();
    drop(log);

    assert_eq!(*remembered(&bench), config(&[COMPACT]));
}

#[test]
fn full_disk_postpones_the_save_and_leaves_no_replaced_limit() {
    let faulty = Arc::new(Faulty::new(kseg_io_backends::open("memory").unwrap()));
    let bench = Bench::on(faulty.clone(), &[]);
    visit(&bench, config(&[("retention.ms", "5")]));

    let file = bench.dir.join(SETTINGS);
    faulty.inject(Fault::on(Call::Replace).under(&file).always().error(ENOSPC));
    let log = try_open(&bench, config(&[COMPACT, ("retention.ms", "-1")])).unwrap();
    assert_eq!(*log.config(), config(&[COMPACT]));
    assert_eq!(bench.size_of(SETTINGS), None);

    faulty.clear();
    log.close().unwrap();
    assert_eq!(*remembered(&bench), config(&[COMPACT]));
}

#[test]
fn directory_applies_the_settings_of_a_log_below_its_topics() {
    let bench = Bench::new(&[]).in_data_dir();
    visit(&bench, config(&[COMPACT, ("segment.ms", "5")]));
    let root = bench.dir.parent().unwrap();

    let dir = LogDir::open_replica(root, options(&bench)).unwrap();
    let partition = dir.partitions().unwrap().remove(0);
    let topic = partition.topic.as_str();
    assert_eq!(dir.resolver().topic(topic).get("cleanup.policy"), Some(("compact", ConfigOrigin::Log)));

    dir.alter_topic(topic, [("segment.ms", "7")], []).unwrap();
    let expected = config(&[COMPACT, ("segment.ms", "7")]);
    assert_eq!(*dir.get(&partition).unwrap().unwrap().config(), expected);
    dir.shutdown().unwrap();

    assert_eq!(*remembered(&bench), expected);
}

#[test]
fn damaged_settings_are_an_error_until_a_repair() {
    let bench = Bench::new(&[]).in_data_dir();
    visit(&bench, config(&[("retention.ms", "9000")]));
    let damaged = String::from_utf8(contents(&bench, SETTINGS)).unwrap().replacen("9000", "1000", 1);
    overwrite(&bench, SETTINGS, damaged.as_bytes());

    let error = try_open(&bench, LogConfig::default()).unwrap_err();
    assert!(matches!(&error, Error::Metadata { path, .. } if path.ends_with(SETTINGS)), "{error}");
    assert!(!Verifier::new(&*bench.backend).partition(&bench.dir).unwrap().is_healthy());

    let dir = LogDir::open_replica(bench.dir.parent().unwrap(), options(&bench)).unwrap();
    let partition = dir.partitions().unwrap().remove(0);
    assert_eq!(dir.get(&partition).unwrap().unwrap().config().cleanup_policy, CleanupPolicy::NONE);
    dir.shutdown().unwrap();

    Repair::new(bench.backend.clone()).plan(&bench.dir).unwrap().apply().unwrap();
    assert_eq!(*remembered(&bench), LogConfig::default());
}
