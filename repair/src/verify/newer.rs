//! Replaces the errors that the file versions and names of a newer Kafka cause with warnings.
//!
//! # Unknown values under a checksum
//!
//! | Unknown value | Still used | Left out |
//! |---|---|---|
//! | Codec | The batch's header | Its records. Compaction stops. |
//! | Attribute bit | The header and the records | Compaction stops, because it would drop the bit. |
//! | Control record type | The batch's header | The outcome. Compaction stops. Recovery fails if the `.txnindex` lists the marker. |
//! | Version of a transaction marker | All, read as version 0, as in Kafka | |
//! | Tag, feature | The other fields and features | |
//! | Record of `__consumer_offsets` or `__transaction_state` | The other records | That record |
//! | `metadata.version` above 33 | All | The start-up rules of that release |
//! | Metadata record type | The other records | Cleanup by the cluster's settings. Findings about assignments become warnings. |
//! | Version of a topic, configuration or transaction record; a metadata batch or frame | The files | Topic settings and assignments |
//! | Version of a partition or broker record | The other records | Findings about assignments become warnings. |
//! | Topic key, value of `cleanup.policy` | The topic's other settings | Its retention and compaction |
//!
//! An unknown topic key turns off cleanup only if the metadata log has an unknown `metadata.version` or record, or if the key's name
//! contains `retention`, `clean`, `compact` or `delet`.
//!
//! # Versions without a checksum
//!
//! `dump` and recovery accept only this evidence of a newer Kafka. Files with an unknown extension are always ignored.
//!
//! | Version of | Evidence | A writer then |
//! |---|---|---|
//! | Batch magic | A valid CRC-32C, and another record layout or the same magic in the next batch. At most 64 MiB. | Fails at the batch |
//! | Producer snapshot | A valid checksum, and version 2 or another layout | Fails if it needs the snapshot |
//! | Transaction index | Several entries with that version, or a longer one with offsets in order | Does not open the partition |
//! | Offset or epoch checkpoint file | The right number of entries, in another layout | Does not open the partition or directory |
//! | `partition.metadata` | An added field | Uses the topic id |
//! | `meta.properties` | Version 2 with a `node.id` | Warns |
//! | `quorum-state` | Valid JSON, with any version | Ignores it |

use std::collections::BTreeMap;
use std::path::Path;

use kseg_format::NewerFormat;
use kseg_io_backends::Backend;
use kseg_log::internal::inspect::{BufferedFile, Scanner};
use kseg_segment::parse_file_name;

use super::problem::Problem;
use super::report::{FILE_FINDINGS_MAX, Finding, Report, Severity};

/// The size limit for a side file that is read whole.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Replaces the errors in each file of a newer format with one warning.
///
/// Unknown names and [ambiguous](NewerFormat::is_ambiguous) versions count only if `is_newer_node` returns `true`. A file that
/// cannot be read again keeps its errors.
pub fn mark_newer(backend: &dyn Backend, report: &mut Report, is_newer_node: &dyn Fn() -> bool) {
    let describe = |newer: NewerFormat| (!newer.is_ambiguous || is_newer_node()).then(|| newer.to_string());
    let mut files = BTreeMap::new();
    let mut batches = Vec::new();

    for finding in report.findings.iter().filter(|finding| finding.severity == Severity::Error) {
        let path = &finding.path;
        if finding.problem == Problem::FileName
            || is_unknown_checkpoint(path)
            || (finding.problem == Problem::MissingLog
                && is_newer_node()
                && has_unknown_sibling(backend, path))
        {
            let cause = is_newer_node().then(|| "unknown name, probably from a newer Kafka".to_owned());
            files.insert(path.clone(), cause);
        } else if finding.problem == Problem::Framing {
            batches.extend(magic(backend, finding).and_then(describe).map(|cause| (finding.clone(), cause)));
        } else if matches!(finding.problem, Problem::Content | Problem::Snapshot)
            || is_transaction_index(path)
        {
            files.entry(path.clone()).or_insert_with(|| {
                let bytes = backend.names().read(path, FILE_BYTES_MAX).ok()??;
                NewerFormat::of_file(path, &bytes).and_then(describe)
            });
        }
    }

    for (old, cause) in batches {
        report.retain(|finding| *finding != old);
        let message = format!("{cause}; the batch was not checked");
        report.add(Finding { problem: Problem::NewerFormat, message, ..old }.error_if(false));
    }
    for (path, cause) in files {
        let Some(cause) = cause else { continue };
        let listed = report.findings.len();
        report.retain(|finding| finding.path != path);
        if listed - report.findings.len() >= FILE_FINDINGS_MAX {
            report.forget_omitted();
        }

        let mut message = format!("{cause}; the contents were not checked");
        if is_transaction_index(&path) && !is_newer_node() {
            // This file has no checksum, so damage can imitate a newer version.
            message += "; if no newer Kafka wrote it, remove it and run `kseg repair`, which rebuilds it";
        }
        report.add(Finding::new(Problem::NewerFormat, &path, message));
    }
}

fn is_transaction_index(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "txnindex")
}

fn magic(backend: &dyn Backend, finding: &Finding) -> Option<NewerFormat> {
    let mut scanner = Scanner::new(BufferedFile::open(backend, &finding.path).ok()?);
    scanner.seek(finding.bytes.as_ref()?.start);
    scanner.newer_magic().ok()?
}

/// Returns whether `path` has the extension of a metadata snapshot, but not its name.
fn is_unknown_checkpoint(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.strip_suffix(".checkpoint").is_some_and(|stem| {
        stem != "bootstrap" && !stem.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-')
    })
}

/// Returns whether another file has the stem of `path` and an unknown extension, so that it may be the segment.
fn has_unknown_sibling(backend: &dyn Backend, path: &Path) -> bool {
    let entries = path.parent().and_then(|folder| backend.names().list_names(folder).ok());
    let mut names = entries.iter().flatten().filter_map(|entry| entry.name.to_str());
    names.any(|name| Path::new(name).file_stem() == path.file_stem() && parse_file_name(name).is_none())
}
