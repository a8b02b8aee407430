//! Checks that Kafka's dump tool finds no errors in kseg's files, and that `kseg compat dump-log` prints the
//! same output for both kseg's and Kafka's files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use super::compare::View;
use super::differences::REQUIRED;
use super::folders::copy_dir;
use super::golden::{partitions, temp_dir};
use super::oracle::kafka;
use super::story::{self, Story};
use crate::{Outcome, shell, workspace};

/// The option sets to compare.
const OPTION_SETS: &[&[&str]] = &[
    &[],
    &["--deep-iteration"],
    &["--print-data-log"],
    &["--print-data-log", "--skip-record-metadata"],
    &["--verify-index-only"],
    &["--index-sanity-check"],
];

/// The option sets that validate files.
const CHECKS: &[&[&str]] = &[&["--deep-iteration"], &["--verify-index-only"], &["--index-sanity-check"]];

/// Fragments that the tool prints to standard error when an index does not match its log.
const ERROR_PATTERNS: &[&str] = &[
    "Mismatches in",
    "Found timestamp mismatch",
    "Found out of order timestamp",
    "indexed offsets are not found",
    "Exception",
];

/// The prefix of stories with deliberately damaged files, at which the tool would stop.
const DAMAGED: &str = "recover-";

/// Runs both tools on the files of the stories and reports all differences.
pub(crate) fn run() -> Outcome {
    let kseg = build_kseg()?;
    let folder = temp_dir()?;
    let ours = folder.path().join("kseg");
    for name in REQUIRED {
        let story = Story::load(name)?;
        let place = ours.join(name);
        fs::create_dir_all(&place).map_err(|e| format!("{}: {e}", place.display()))?;
        // The story comparison reports differences in the responses.
        story.play(&place, &story.expected(story.golden_answers()?)?, View::Whole)?;
    }
    // Use copies, because the tool may modify its input.
    let theirs = folder.path().join("kafka");
    for name in story::names()?.iter().filter(|n| !n.starts_with(DAMAGED)) {
        for partition in partitions(&story::harness().join("golden").join(name))? {
            copy_dir(&partition, &theirs.join(name).join(partition.file_name().unwrap_or_default()))?;
        }
    }
    let mut wrong = Vec::new();
    for (whose, place) in [("kseg", &ours), ("Kafka", &theirs)] {
        let files = files(place)?;
        for way in OPTION_SETS {
            compare(&kseg, whose, &files, way, &mut wrong)?;
        }
        println!("dump   {} files written by {whose}, {} option sets", files.len(), OPTION_SETS.len());
    }
    if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n  ")) }
}

/// Builds the `kseg` binary and returns its path.
pub(crate) fn build_kseg() -> Result<PathBuf, String> {
    shell::run(&mut shell::cargo(["build", "-p", "kseg"]))?;
    Ok(workspace::load()?.target.join("debug/kseg"))
}

/// Lists the files to dump in a directory of stories.
fn files(place: &Path) -> Result<Vec<String>, String> {
    let mut out = Vec::new();
    for story in partitions(place)? {
        for partition in partitions(&story)? {
            out.extend(known_files(&partition)?);
        }
    }
    Ok(out)
}

/// Lists a partition's files to dump. Omits a time index whose offset index does not exist yet, because
/// Kafka's tool fails on it.
fn known_files(partition: &Path) -> Result<Vec<String>, String> {
    let entries = fs::read_dir(partition).map_err(|e| format!("{}: {e}", partition.display()))?;
    let mut names: Vec<PathBuf> = entries.filter_map(Result::ok).map(|e| e.path()).collect();
    names.sort();
    let known = |p: &PathBuf| {
        let kind = p.extension().and_then(|e| e.to_str()).unwrap_or_default();
        ["log", "index"].contains(&kind) || kind == "timeindex" && p.with_extension("index").exists()
    };
    Ok(names.iter().filter(|p| known(p)).map(|p| p.to_string_lossy().into_owned()).collect())
}

/// Validates every partition of a data directory with Kafka's tool.
pub(super) fn validate(data: &Path) -> Outcome {
    let mut files = Vec::new();
    for partition in partitions(data)? {
        files.extend(known_files(&partition)?);
    }
    for way in CHECKS {
        let mut tool = kafka(["dump", "--files", &files.join(",")]);
        let done = output(tool.args(*way))?;
        let said = String::from_utf8_lossy(&done.stderr).into_owned();
        let wrong = said.lines().find(|line| ERROR_PATTERNS.iter().any(|w| line.contains(w)));
        if wrong.is_some() || !done.status.success() {
            let line = wrong.or_else(|| said.lines().last()).unwrap_or_default();
            return Err(format!(
                "{}, {way:?}: Kafka's tool exited with {}: {line}",
                data.display(),
                done.status
            ));
        }
    }
    Ok(())
}

fn compare(kseg: &Path, whose: &str, files: &[String], way: &[&str], wrong: &mut Vec<String>) -> Outcome {
    let list = files.join(",");
    let mut ours = Command::new(kseg);
    ours.args(["compat", "dump-log", "--files", &list]).args(way);
    let mut theirs = kafka(["dump", "--files", &list]);
    theirs.args(way);
    // Run kseg first, because Kafka's tool may repair its input.
    let (ours, theirs) = (output(&mut ours)?, output(&mut theirs)?);
    let label = format!("files of {whose}, {way:?}");
    let complaints = String::from_utf8_lossy(&theirs.stderr).into_owned();
    let complaint = complaints.lines().find(|l| ERROR_PATTERNS.iter().any(|w| l.contains(w)));
    if whose == "kseg"
        && let Some(line) = complaint
    {
        wrong.push(format!("{label}: Kafka's tool reported: {line}"));
    }
    if ours.status.success() != theirs.status.success() {
        let own = String::from_utf8_lossy(&ours.stderr).into_owned();
        wrong.push(format!(
            "{label}: Kafka's tool exited with {} ({}), kseg with {} ({})",
            theirs.status,
            complaint.unwrap_or_default(),
            ours.status,
            own.lines().last().unwrap_or_default()
        ));
    }
    if ours.stdout != theirs.stdout {
        wrong.push(format!("{label}: {}", first_difference(&theirs.stdout, &ours.stdout)));
    }
    Ok(())
}

fn output(command: &mut Command) -> Result<Output, String> {
    command
        .stdin(Stdio::null())
        .output()
        .map_err(|e| format!("{}: {e}", command.get_program().to_string_lossy()))
}

/// Describes the first differing line and names the file being dumped.
fn first_difference(kafka: &[u8], kseg: &[u8]) -> String {
    let lines = |bytes: &[u8]| String::from_utf8_lossy(bytes).lines().map(str::to_owned).collect::<Vec<_>>();
    let (theirs, ours) = (lines(kafka), lines(kseg));
    let at = theirs.iter().zip(&ours).position(|(a, b)| a != b).unwrap_or(theirs.len().min(ours.len()));
    let about = theirs[..at].iter().rfind(|l| l.starts_with("Dumping ")).map_or("", String::as_str);
    let line = |lines: &[String]| {
        lines.get(at).map_or_else(|| "nothing".to_owned(), |l| l.chars().take(300).collect())
    };
    format!("line {} ({about})\n    Kafka: {}\n    kseg:  {}", at + 1, line(&theirs), line(&ours))
}
