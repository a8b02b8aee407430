//! Checks the `-delete` and `-stray` folders, which a broker loads but does not serve.
//!
//! Source: Kafka `LogManager.loadLog`, `LogLoader.load`, `LogSegment.readNextOffset`.

use std::collections::BTreeSet;
use std::path::Path;

use kseg_format::checkpoint::checkpoint_files::LEADER_EPOCHS;
use kseg_format::checkpoint::parse_epochs;
use kseg_format::metadata_files::CleanShutdown;
use kseg_log::directory::DirKind;

use super::assignment::topic_id;
use super::report::{Kind, Report, Severity};
use super::survey::{entries, is_misnamed};
use crate::node::read_small;
use crate::read::{Scanner, Step, open_file};

pub(super) fn check(folder: &Path, kind: DirKind, report: &mut Report) {
    let files = entries(folder).filter(|(.., metadata)| metadata.is_file());
    let names: BTreeSet<_> = files.map(|(name, ..)| name).collect();
    let misnamed = names
        .iter()
        .find(|name| is_misnamed(name))
        .map(|name| format!("{name} is not named after an offset"));
    let epochs = || Some(parse_epochs(&read_small(&folder.join(LEADER_EPOCHS)).ok()??).err()?.to_string());
    // After a crash, recovery truncates the damage instead.
    let reads_end = kind == DirKind::Stray && folder.with_file_name(CleanShutdown::FILE_NAME).exists();
    let end = || damaged_end(folder, names.iter().rfind(|name| reads_end && name.ends_with(".log"))?);
    if let Some(cause) = topic_id(folder).err().or(misnamed).or_else(epochs).or_else(end) {
        if report.is_newer_node {
            return report.newer(format!(
                "the unused folder {}, which may have a newer Kafka's formats",
                folder.display()
            ));
        }
        let message =
            "a broker also loads this unused folder, and then fails to start or takes the directory offline";
        report
            .add(Severity::Error, Kind::CorruptMetadata, folder, message)
            .evidence(cause)
            .action("move the folder out of log.dirs");
    }
}

/// Describes an invalid batch header after the last index entry, where Kafka looks for the end of the log.
fn damaged_end(folder: &Path, name: &str) -> Option<String> {
    let path = folder.join(name);
    let index = read_small(&path.with_extension("index")).ok().flatten().unwrap_or_default();
    let mut scanner = Scanner::new(open_file(&path).ok()?);
    scanner.headers_only(true);
    scanner.seek(index.last_chunk().map_or(0, |position| u32::from_be_bytes(*position)).into());
    loop {
        match scanner.peek() {
            Ok(Step::Batch(header)) => scanner.advance(&header),
            Ok(Step::End | Step::Torn { .. }) => return None,
            _ => return Some(format!("{name} has no valid batch at position {}", scanner.position)),
        }
    }
}
