//! Findings, their ranking and their output.

use std::cmp::Reverse;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use kseg_repair::Problem;
use serde_json::json;

use crate::json::write_line;
use crate::ui::{self, Tone};

/// The number of findings of one kind that the text output shows by default.
const SHOWN: usize = 3;
/// The Kafka release whose start-up checks are reproduced.
pub(super) const KAFKA: &str = "Kafka 4.4.0";
/// The notes that say that a check was skipped.
const SKIPPED: [&str; 8] = [
    "losses-unknown",
    "offloaded",
    "file-only",
    "not-verified",
    "damaged-skipped",
    "transactions-not-read",
    "config-unknown",
    "config-source",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Damage, or something that stops a broker from starting.
    Error,
    /// A condition that can lead to an outage.
    Warning,
    Advice,
}

impl Severity {
    fn style(self) -> (&'static str, Tone) {
        match self {
            Severity::Error => ("error", Tone::Bad),
            Severity::Warning => ("warning", Tone::Warning),
            Severity::Advice => ("advice", Tone::Bold),
        }
    }
}

/// The kinds of findings, in the order in which to fix them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    ServerProperties,
    DirectoryLocked,
    FileOwner,
    Unreadable,
    DisplacedSegment,
    RotatedSegment,
    StrayFolder,
    LogDirectory,
    NodeIdentity,
    MetadataLog,
    MetadataVersion,
    DuplicatePartition,
    TopicId,
    CorruptJournal,
    ReplayNeeded,
    CorruptLog,
    CorruptIndex,
    CorruptMetadata,
    MissingPartition,
    LostRecords,
    UnassignedPartition,
    MisplacedPartition,
    CheckpointMismatch,
    OffsetGap,
    DiskFilling,
    DescriptorLimit,
    MmapLimit,
    HangingTransaction,
    PastTimestamp,
    FutureTimestamp,
    Retention,
    Compaction,
    UnusedFolder,
    SlowStart,
    SmallSegments,
    TinyBatches,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::ServerProperties => "server-properties",
            Kind::DirectoryLocked => "directory-locked",
            Kind::MetadataVersion => "metadata-version",
            Kind::FileOwner => "file-owner",
            Kind::Unreadable => "unreadable",
            Kind::StrayFolder => "stray-folder",
            Kind::NodeIdentity => "node-identity",
            Kind::LogDirectory => "log-directory",
            Kind::MetadataLog => "metadata-log",
            Kind::DuplicatePartition => "duplicate-partition",
            Kind::TopicId => "topic-id",
            Kind::UnassignedPartition => "unassigned-partition",
            Kind::MisplacedPartition => "misplaced-partition",
            Kind::DisplacedSegment | Kind::RotatedSegment => "rotated-segment",
            Kind::CorruptJournal => "corrupt-journal",
            Kind::ReplayNeeded => "replay-needed",
            Kind::CorruptLog => "corrupt-log",
            Kind::CorruptIndex => "corrupt-index",
            Kind::CorruptMetadata => "corrupt-metadata",
            Kind::LostRecords => "lost-records",
            Kind::MissingPartition => "missing-partition",
            Kind::CheckpointMismatch => "checkpoint-mismatch",
            Kind::OffsetGap => "offset-gap",
            Kind::DiskFilling => "disk-filling",
            Kind::DescriptorLimit => "descriptor-limit",
            Kind::MmapLimit => "mmap-limit",
            Kind::HangingTransaction => "hanging-transaction",
            Kind::PastTimestamp => "past-timestamp",
            Kind::FutureTimestamp => "future-timestamp",
            Kind::Retention => "retention",
            Kind::Compaction => "compaction",
            Kind::UnusedFolder => "unused-folder",
            Kind::SlowStart => "slow-start",
            Kind::SmallSegments => "small-segments",
            Kind::TinyBatches => "tiny-batches",
        }
    }
}

/// One line of evidence. The optional fields are set only for a finding of the verifier.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Example {
    pub(super) text: String,
    pub(super) problem: Option<Problem>,
    /// The name of the file or folder, if the line is about all of it.
    pub(super) whole_file: Option<String>,
    /// The topic, if the line is about an entry in a checkpoint.
    pub(super) entry_topic: Option<String>,
}

impl From<String> for Example {
    fn from(text: String) -> Example {
        Example { text, problem: None, whole_file: None, entry_topic: None }
    }
}

#[derive(Debug)]
pub(super) struct Finding {
    severity: Severity,
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
    message: String,
    /// The affected bytes, which rank findings of one kind.
    bytes: Option<u64>,
    evidence: Vec<String>,
    /// All examples, including those that the evidence only counts.
    pub(super) examples: Vec<Example>,
    /// Each action, with its shell command if it has one.
    next: Vec<(String, Option<String>)>,
}

impl Finding {
    pub(super) fn bytes(&mut self, bytes: u64) -> &mut Self {
        self.bytes = Some(bytes);
        self
    }

    pub(super) fn evidence(&mut self, text: impl Into<String>) -> &mut Self {
        self.evidence.push(text.into());
        self
    }

    /// Adds the first few of `items` as evidence and counts the rest.
    pub(super) fn examples(&mut self, items: impl Iterator<Item = impl Into<Example>>) -> &mut Self {
        self.examples = items.map(Into::into).collect();
        self.evidence.extend(self.examples.iter().take(SHOWN).map(|example| example.text.clone()));
        let rest = self.examples.len().saturating_sub(SHOWN);
        if rest > 0 { self.evidence(format!("and {rest} more")) } else { self }
    }

    pub(super) fn action(&mut self, action: impl Into<String>) -> &mut Self {
        self.next.push((action.into(), None));
        self
    }

    pub(super) fn command(&mut self, action: impl Into<String>, command: String) -> &mut Self {
        self.next.push((action.into(), Some(command)));
        self
    }
}

#[derive(Debug, Default)]
pub(super) struct Report {
    findings: Vec<Finding>,
    /// The name and text of each remark, such as a check that could not run.
    notes: Vec<(&'static str, String)>,
    /// The name of each start-up check that could not run, with its subject and the reason.
    unchecked: Vec<(&'static str, String)>,
    /// Whether `server.properties` is too short to be a whole configuration.
    pub(super) is_excerpt: bool,
    /// Whether the metadata log shows that a newer Kafka runs the node.
    pub(super) is_newer_node: bool,
    /// The folders that have a file of a newer format.
    pub(super) newer_folders: Vec<PathBuf>,
    pub(super) partitions: u64,
    pub(super) log_bytes: u64,
    pub(super) verified_bytes: u64,
}

impl Report {
    pub(super) fn add(
        &mut self,
        severity: Severity,
        kind: Kind,
        path: &Path,
        message: impl Into<String>,
    ) -> &mut Finding {
        let (path, message, index) = (path.to_owned(), message.into(), self.findings.len());
        self.findings.push(Finding {
            severity,
            kind,
            path,
            message,
            bytes: None,
            evidence: vec![],
            examples: vec![],
            next: vec![],
        });
        &mut self.findings[index]
    }

    pub(super) fn has(&self, kind: Kind, path: &Path) -> bool {
        self.findings.iter().any(|finding| finding.kind == kind && finding.path == path)
    }

    pub(super) fn note(&mut self, name: &'static str, text: impl Into<String>) {
        self.notes.push((name, text.into()));
    }

    pub(super) fn unchecked(&mut self, name: &'static str, text: impl Into<String>) {
        self.unchecked.push((name, text.into()));
    }

    /// Records a check that was left out because of a newer Kafka's data.
    pub(super) fn newer(&mut self, text: String) {
        let entry = ("newer-format", text);
        if !self.unchecked.contains(&entry) {
            self.unchecked.push(entry);
        }
    }

    /// Returns whether the records of a missing partition may be under a name that this release does not know.
    pub(super) fn has_unknown_files(&self) -> bool {
        !self.newer_folders.is_empty()
            || self.findings.iter().any(|finding| finding.kind == Kind::StrayFolder)
    }

    /// Replaces the verdict and advice of the findings of these `kinds`, for which a newer Kafka may have other rules.
    pub(super) fn doubt(&mut self, kinds: &[Kind]) {
        for finding in self.findings.iter_mut().filter(|finding| kinds.contains(&finding.kind)) {
            finding.severity = finding.severity.max(Severity::Warning);
            finding.next.clear();
            finding
                .evidence(format!("this is the rule of {KAFKA}, but a newer Kafka probably runs the node"));
            finding.action("confirm this with a newer kseg or the broker's log before changing anything");
        }
    }

    pub(super) fn retain(&mut self, keep: impl FnMut(&Finding) -> bool) {
        self.findings.retain(keep);
    }

    /// Returns the limits that apply to every diagnosis.
    fn scope(&self) -> String {
        let excerpt = if self.is_excerpt {
            "; server.properties has no listener or quorum settings, so it is read as an excerpt and missing settings are not reported"
        } else {
            ""
        };
        format!(
            "storage only, by the rules of {KAFKA}; networking, security and other settings can still stop a broker{excerpt}"
        )
    }

    /// Adds the report on another target.
    pub(super) fn merge(&mut self, mut other: Report) {
        other.notes.retain(|note| !self.notes.contains(note));
        self.findings.extend(other.findings);
        self.notes.extend(other.notes);
        other.unchecked.retain(|entry| !self.unchecked.contains(entry));
        self.unchecked.extend(other.unchecked);
        self.newer_folders.extend(other.newer_folders);
        self.partitions += other.partitions;
        self.log_bytes = self.log_bytes.saturating_add(other.log_bytes);
        self.verified_bytes = self.verified_bytes.saturating_add(other.verified_bytes);
    }

    pub(super) fn count(&self, severity: Severity) -> u64 {
        self.findings.iter().filter(|finding| finding.severity == severity).count() as u64
    }

    pub(super) fn rank(&mut self) {
        self.findings.sort_by_key(|finding| (finding.severity, finding.kind, Reverse(finding.bytes)));
    }

    pub(super) fn json(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (finding, rank) in self.findings.iter().zip(1_u64..) {
            let next =
                finding.next.iter().map(|(action, command)| json!({"action": action, "command": command}));
            let fields = json!({
                "rank": rank, "severity": finding.severity.style().0,
                "name": finding.kind.name(), "path": finding.path.to_string_lossy(), "message": finding.message,
                "bytes": finding.bytes, "evidence": finding.evidence, "next": next.collect::<Vec<_>>(),
            });
            write_line(&mut out, "finding", fields);
        }
        for (name, text) in &self.notes {
            write_line(&mut out, "note", json!({"name": name, "message": text}));
        }

        let skipped = self.notes.iter().filter(|(name, _)| SKIPPED.contains(name));
        let not_checked: Vec<_> = self
            .unchecked
            .iter()
            .chain(skipped)
            .map(|(name, text)| json!({"name": name, "message": text}))
            .collect();
        let summary = json!({
            "errors": self.count(Severity::Error),
            "warnings": self.count(Severity::Warning), "advice": self.count(Severity::Advice),
            "partitions": self.partitions, "log_bytes": self.log_bytes, "verified_bytes": self.verified_bytes,
            "not_checked": not_checked, "scope": self.scope(),
        });
        write_line(&mut out, "summary", summary);
        out
    }

    pub(super) fn text(&self, all: bool) -> String {
        let (mut out, mut first) = (String::new(), 1);
        for group in self.findings.chunk_by(|a, b| (a.severity, a.kind) == (b.severity, b.kind)) {
            let (shown, hidden) = group.split_at(if all { group.len() } else { SHOWN.min(group.len()) });
            for (finding, rank) in shown.iter().zip(first..) {
                let (severity, tone) = finding.severity.style();
                let label = ui::paint(tone, format!("{severity}[{}]", finding.kind.name()));
                let _ = writeln!(
                    out,
                    "{rank}. {label} {}: {}",
                    ui::path(&finding.path),
                    ui::escape(&finding.message)
                );
                for line in &finding.evidence {
                    let _ = writeln!(out, "   - {}", ui::escape(line));
                }
                for (action, command) in &finding.next {
                    let _ = writeln!(out, "   next: {}", ui::escape(action));
                    if let Some(command) = command {
                        let _ = writeln!(out, "     $ {}", ui::paint(Tone::Bold, command));
                    }
                }
                out.push('\n');
            }
            if let Some(next) = hidden.first() {
                let _ = writeln!(
                    out,
                    "... and {} more of {}; --all lists them\n",
                    hidden.len(),
                    next.kind.name()
                );
            }
            first += group.len();
        }
        for (_, text) in &self.notes {
            let _ = writeln!(out, "note: {}", ui::escape(text));
        }
        let verdict = if !self.findings.is_empty() {
            let counts = [
                (Severity::Error, "error"),
                (Severity::Warning, "warning"),
                (Severity::Advice, "suggestion"),
            ];
            counts.map(|(severity, noun)| ui::count(self.count(severity), noun)).join(", ")
        } else if self.verified_bytes < self.log_bytes {
            "No problems found in the data that was read".to_owned()
        } else {
            ui::paint(if self.unchecked.is_empty() { Tone::Good } else { Tone::Warning }, "No problems found")
        };
        let [verified, total] = [self.verified_bytes, self.log_bytes].map(ui::size);
        let _ = writeln!(
            out,
            "{verdict} ({}, {verified} of {total} verified){}",
            ui::count(self.partitions, "partition"),
            if self.unchecked.is_empty() { "" } else { ", but the check is incomplete" }
        );
        for (_, text) in &self.unchecked {
            let _ = writeln!(out, "not checked: {}", ui::escape(text));
        }
        let _ = writeln!(out, "scope: {}", self.scope());
        out
    }
}

/// Formats a duration in its largest unit, such as `3 days`.
pub(super) fn duration(ms: i64) -> String {
    indicatif::HumanDuration(std::time::Duration::from_millis(ms.max(0).unsigned_abs())).to_string()
}

/// Joins the first few names and counts the rest.
pub(super) fn some_of<'a>(mut names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let first = names.by_ref().take(SHOWN).collect::<Vec<_>>().join(", ");
    if names.len() > 0 { format!("{first} and {} more", names.len()) } else { first }
}

/// Returns a path as a shell word that cannot be mistaken for an option.
pub(super) fn quote(path: &Path) -> String {
    let dashed = path.as_os_str().as_encoded_bytes().starts_with(b"-");
    ui::shell_word(&Path::new(if dashed { "." } else { "" }).join(path))
}
