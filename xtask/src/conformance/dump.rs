//! Checks that Kafka's dump tool finds no errors in kseg's files, and that `kseg compat dump-log` prints the
//! same output for both kseg's and Kafka's files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kseg_format::transaction_index::AbortedTransaction;
use serde_json::{Value, json};

use super::broker_folders;
use super::compare::View;
use super::differences::REQUIRED;
use super::folders::copy_dir;
use super::golden::{partitions, temp_dir};
use super::oracle::Oracle;
use super::scenario::{self, Scenario};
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

/// The partition of each internal topic, and the option that decodes it.
const DECODERS: [(&str, &str); 3] = [
    ("__consumer_offsets-0", "--offsets-decoder"),
    ("__transaction_state-0", "--transaction-log-decoder"),
    ("__cluster_metadata-0", "--cluster-metadata-decoder"),
];

/// The option sets that validate files.
const CHECKS: &[&[&str]] = &[&["--deep-iteration"], &["--verify-index-only"], &["--index-sanity-check"]];

/// Fragments that the tool prints to standard error when an index or snapshot is invalid.
const ERROR_PATTERNS: &[&str] = &[
    "Mismatches in",
    "Found timestamp mismatch",
    "Found out of order timestamp",
    "indexed offsets are not found",
    "Exception",
    "Snapshot ",
];

/// The prefix of scenarios with deliberately damaged files, at which the tool would stop.
const DAMAGED: &str = "recover-";

/// The files that their scenarios fill with garbage, and that stay in place. Kafka leaves the first one too, but not the second (row 74).
const GARBAGE_SNAPSHOTS: [&str; 2] = [
    "recover-clean-garbage-snapshot/r-0/00000000000000000012.snapshot",
    "recover-leftovers/l-0/00000000000000000003.snapshot",
];

/// Runs both tools on the files of the scenarios and reports all differences.
pub(crate) fn run() -> Outcome {
    let kseg = build_kseg()?;
    let folder = temp_dir()?;
    let ours = folder.path().join("kseg");
    for name in REQUIRED {
        let scenario = Scenario::load(name)?;
        let place = ours.join(name);
        fs::create_dir_all(&place).map_err(|e| format!("{}: {e}", place.display()))?;
        // The scenario comparison reports differences in the responses.
        scenario.play(&place, &scenario.expected(scenario.golden_answers()?)?, View::Whole)?;
    }
    // Use copies, because the tool may modify its input.
    let theirs = folder.path().join("kafka");
    for name in scenario::names()?.iter().filter(|n| !n.starts_with(DAMAGED)) {
        for partition in partitions(&scenario::harness().join("golden").join(name))? {
            copy_dir(&partition, &theirs.join(name).join(partition.file_name().unwrap_or_default()))?;
        }
    }
    let mut tools = Tools { kseg, kafka: Oracle::start(&["dumps"])?, wrong: Vec::new() };
    for (whose, place) in [("kseg", &ours), ("Kafka", &theirs)] {
        let mut files = files(place)?;
        files.retain(|file| !GARBAGE_SNAPSHOTS.iter().any(|garbage| file.ends_with(garbage)));
        for way in OPTION_SETS {
            tools.compare(whose, &files, way)?;
        }
        println!("dump   {} files written by {whose}, {} option sets", files.len(), OPTION_SETS.len());
    }
    tools.decoders(&folder.path().join("samples"))?;
    tools.damaged_producer_files(&files(&theirs)?, folder.path())?;
    if tools.wrong.is_empty() { Ok(()) } else { Err(tools.wrong.join("\n  ")) }
}

/// Builds the `kseg` binary and returns its path, unless `KSEG_BIN` names one.
pub(crate) fn build_kseg() -> Result<PathBuf, String> {
    if let Some(path) = std::env::var_os("KSEG_BIN") {
        return Ok(path.into());
    }
    shell::run(&mut shell::cargo(["build", "-p", "kseg"]))?;
    Ok(workspace::load()?.target.join("debug/kseg"))
}

/// Lists the files to dump in a directory of scenarios.
fn files(place: &Path) -> Result<Vec<String>, String> {
    let mut out = Vec::new();
    for scenario in partitions(place)? {
        for partition in partitions(&scenario)? {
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
        ["log", "index", "txnindex", "snapshot", "checkpoint"].contains(&kind)
            || kind == "timeindex" && p.with_extension("index").exists()
    };
    Ok(names.iter().filter(|p| known(p)).map(|p| p.to_string_lossy().into_owned()).collect())
}

/// Validates every partition of a data directory with Kafka's tool.
pub(super) fn validate(data: &Path) -> Outcome {
    let mut files = Vec::new();
    for partition in partitions(data)? {
        files.extend(known_files(&partition)?);
    }
    let mut kafka = Oracle::start(&["dumps"])?;
    for way in CHECKS {
        let printed = Printed::request(&mut kafka, &json!({"args": arguments(&files, way)}))?;
        if !printed.ok || printed.complaint().is_some() {
            let line = printed.complaint().unwrap_or(&printed.err);
            return Err(format!("{}, {way:?}: Kafka's tool reported: {line}", data.display()));
        }
    }
    Ok(())
}

fn arguments(files: &[String], way: &[&str]) -> Vec<String> {
    ["--files", &files.join(",")].iter().chain(way).map(|&argument| argument.to_owned()).collect()
}

/// The result of one run of Kafka's tool.
struct Printed {
    ok: bool,
    out: String,
    err: String,
}

impl Printed {
    fn request(kafka: &mut Oracle, request: &Value) -> Result<Printed, String> {
        let response = kafka.ask(&request.to_string())?;
        let [out, err] = ["out", "err"].map(|name| response[name].as_str().unwrap_or_default().to_owned());
        Ok(Printed { ok: response["ok"] == true, out, err })
    }

    fn complaint(&self) -> Option<&str> {
        self.err.lines().find(|line| ERROR_PATTERNS.iter().any(|pattern| line.contains(pattern)))
    }
}

/// Both tools, and the differences found so far. Every run of Kafka's tool shares one JVM.
struct Tools {
    kseg: PathBuf,
    kafka: Oracle,
    wrong: Vec<String>,
}

impl Tools {
    /// Compares the decoders on samples of every record type and version, and on a broker's files.
    fn decoders(&mut self, samples: &Path) -> Outcome {
        let written = Printed::request(&mut self.kafka, &json!({"samples": samples}))?;
        if !written.ok {
            return Err(format!("cannot generate internal records: {}", written.err));
        }
        let brokers = broker_folders::ALL
            .iter()
            .map(|name| {
                Ok((shell::unpack(&scenario::harness().join(format!("golden-broker/{name}.tar.gz")))?, name))
            })
            .collect::<Result<Vec<_>, String>>()?;
        for (partition, decoder) in DECODERS {
            let mut files = known_files(&samples.join(partition))?;
            for (folder, name) in &brokers {
                let is_metadata = partition.starts_with("__cluster");
                let dir = folder.path().join(name).join(if is_metadata { "meta" } else { "data" });
                files.extend(
                    known_files(&dir.join(partition))?.into_iter().filter(|file| file.ends_with(".log")),
                );
                files.extend(is_metadata.then(|| dir.join("bootstrap.checkpoint").display().to_string()));
            }
            for way in [&[decoder][..], &[decoder, "--skip-record-metadata"]] {
                if !self.compare("Kafka", &files, way)? {
                    return Err(format!("{way:?}: Kafka's tool stopped before the last record"));
                }
            }
            // The offsets decoder takes precedence. It meets other topics' records and a missing key.
            self.compare("Kafka", &files, &[decoder, "--offsets-decoder"])?;
        }
        println!("dump   {} record types and versions of internal topics", written.out);
        Ok(())
    }

    /// Compares the tools on a snapshot and a transaction index that are truncated or changed at each byte.
    fn damaged_producer_files(&mut self, files: &[String], dir: &Path) -> Outcome {
        for suffix in [".snapshot", ".txnindex"] {
            let mut contents = files.iter().filter(|file| file.ends_with(suffix)).flat_map(fs::read);
            let bytes = contents
                .find(|bytes| (50..200).contains(&bytes.len()))
                .ok_or(format!("no {suffix} sample"))?;
            let mut damaged = Vec::new();
            for (at, mask) in [(0, 1)].into_iter().chain((0..bytes.len()).map(|at| (at, 0x80))) {
                let mut changed = bytes.clone();
                changed[at] ^= mask;
                for bytes in [&bytes[..at], &changed] {
                    let path = format!("{}/{}{suffix}", dir.display(), damaged.len());
                    fs::write(&path, bytes).map_err(|e| format!("{path}: {e}"))?;
                    damaged.push(path);
                }

                // A changed version stops the dump of a transaction index.
                if suffix == ".txnindex" && at % AbortedTransaction::LEN < 2 {
                    self.compare("Kafka", &std::mem::take(&mut damaged), &[])?;
                }
            }
            self.compare("Kafka", &damaged, &[])?;
        }
        Ok(())
    }

    /// Runs both tools and records their differences. Returns whether Kafka's tool succeeded.
    fn compare(&mut self, whose: &str, files: &[String], way: &[&str]) -> Result<bool, String> {
        let arguments = arguments(files, way);
        // Run kseg first, because Kafka's tool may repair its input.
        let command = ["compat", "dump-log", "--kafka-version", "4.4.0"];
        let ours = Command::new(&self.kseg).args(command).args(&arguments).output();
        let ours = ours.map_err(|e| format!("{}: {e}", self.kseg.display()))?;
        let theirs = Printed::request(&mut self.kafka, &json!({"args": arguments}))?;
        let mut wrong = |what: String| self.wrong.push(format!("files of {whose}, {way:?}: {what}"));
        if let Some(line) = theirs.complaint().filter(|_| whose == "kseg") {
            wrong(format!("Kafka's tool reported: {line}"));
        }
        let err = String::from_utf8_lossy(&ours.stderr);
        if ours.status.success() != theirs.ok {
            wrong(format!(
                "only one tool failed: Kafka {:?}, kseg {:?}",
                theirs.complaint(),
                err.lines().last()
            ));
        }
        let [their_errors, our_errors] = [&*theirs.err, &*err].map(|err| {
            err.split_inclusive('\n').filter(|line| line.starts_with("Snapshot ")).collect::<String>()
        });
        for (theirs, ours) in [(&theirs.out, &*ours.stdout), (&their_errors, our_errors.as_bytes())] {
            if theirs.as_bytes() != ours {
                wrong(first_difference(theirs.as_bytes(), ours));
            }
        }
        Ok(theirs.ok)
    }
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
