//! Checks that `kseg doctor` predicts what a real broker does with a damaged node.
//!
//! A seed selects a stopped or killed node and one to three changes. The metadata files depend on timing, so a repeated
//! seed can select a different one. Each partition has its own segment boundaries, because no check can recognize
//! another partition's segment that has the same offsets, producers and epochs.

use std::path::{Path, PathBuf};

use fastrand::Rng;
use serde_json::Value;

use super::broker_node::{self, LOG_DIRS, METADATA_DIR, Node};
use super::dump;
use super::golden::temp_dir;
use super::node_changes::{self, Action, Change, kind};
use crate::{Outcome, shell};

/// The number of consecutive seeds that share a node. The nodes alternate between the two layouts.
const SEEDS_PER_NODE: u64 = 50;

pub(crate) fn run(first: u64, cases: u64) -> Outcome {
    let kseg = dump::build_kseg()?;
    let seeds: Vec<u64> = (first..first.saturating_add(cases)).collect();
    let (mut failures, mut starts, mut repairs) = (0, 0, 0);
    for seeds in seeds.chunk_by(|a, b| a / SEEDS_PER_NODE == b / SEEDS_PER_NODE) {
        let mut folder = temp_dir()?;
        folder.disable_cleanup(true);
        let before = failures;
        let mut fail = |subject: String, error: String| {
            println!("doctor: FAILED {subject}\n    {error}");
            failures += 1;
        };
        let node =
            Node::create(folder.path(), seeds[0] / SEEDS_PER_NODE % 2 == 1, &mut |root| match doctor(
                &kseg, root,
            ) {
                Ok(findings) if findings.is_empty() => {}
                found => fail(
                    format!("healthy node {}", root.display()),
                    found.map_or_else(|e| e, |f| f.join("\n    ")),
                ),
            })?;
        let mut check = Check { kseg: &kseg, node, healthy: PathBuf::new(), starts: 0, repairs: 0 };
        for seed in seeds {
            let mut rng = Rng::with_seed(*seed);
            let state = if rng.bool() { "stopped" } else { "killed" };
            check.healthy = folder.path().join(state);
            let changes = node_changes::generate(&check.healthy, &mut rng)?;
            let subject = format!("seed {seed}, {state}: {changes:?}");
            match check.diagnosis(&changes).and_then(|()| check.repair(&changes)) {
                Ok(()) => println!("doctor: {subject}"),
                Err(error) => {
                    let kept = check.damaged(&format!("seed-{seed}"), &changes)?;
                    fail(subject, format!("{error}\n    the damaged node is in {}", kept.display()));
                }
            }
        }
        if let Err(error) = check.restores_ids() {
            fail(format!("repair of {}", check.healthy.display()), error);
        }
        (starts, repairs) = (starts + check.starts, repairs + check.repairs);
        folder.disable_cleanup(failures > before);
    }
    println!("doctor: {cases} cases, {starts} broker starts, {repairs} restored ids, {failures} failures");
    if failures == 0 {
        Ok(())
    } else {
        Err(format!("doctor: {failures} failures; repeat one with --seed N --cases 1"))
    }
}

struct Check<'a> {
    kseg: &'a Path,
    node: Node,
    /// The state of the node that the current case damages.
    healthy: PathBuf,
    starts: u64,
    repairs: u64,
}

impl Check<'_> {
    /// Returns a copy of the healthy node with `changes`.
    fn damaged(&self, name: &str, changes: &[Change]) -> Result<PathBuf, String> {
        let root = self.node.folder.join(name);
        broker_node::copy(&self.healthy, &root)?;
        changes.iter().try_for_each(|change| change.apply(&root).map_err(|e| format!("{change:?}: {e}")))?;
        Ok(root)
    }

    fn serve(&mut self, changes: &[Change]) -> Result<(broker_node::Lost, Option<String>), String> {
        self.starts += 1;
        let root = self.damaged("case", changes)?;
        self.node.serve(&root)
    }

    /// Fails if the broker loses a partition because of changes that no error or warning names.
    ///
    /// If the unnamed changes are harmless alone, every loss involves a named one. The broker therefore starts on
    /// those first, and does not start if every change is named.
    fn diagnosis(&mut self, changes: &[Change]) -> Outcome {
        let findings = doctor(self.kseg, &self.damaged("case", changes)?)?;
        let (named, unnamed): (Vec<_>, Vec<_>) =
            changes.iter().cloned().partition(|change| findings.iter().any(|text| change.is_named_in(text)));
        if unnamed.is_empty() {
            return Ok(());
        }
        let (mut lost, Some(reason)) = self.serve(&unnamed)? else { return Ok(()) };
        if !named.is_empty() {
            // A named change can hide the evidence of another, so it accounts for the partitions that it loses.
            lost = &lost - &self.serve(&named)?.0;
            if !lost.is_empty() {
                lost = &lost & &self.serve(changes)?.0;
            }
        }
        if lost.is_empty() {
            return Ok(());
        }
        Err(format!(
            "no finding names {unnamed:?}\n    Kafka loses {lost:?}: {reason}\n    doctor: [{}]",
            findings.join("\n      ")
        ))
    }

    /// Fails unless `repair` restores lost ids and the broker then serves every record. Random cases may have none.
    fn restores_ids(&mut self) -> Outcome {
        let [a, b] = LOG_DIRS.map(Path::new);
        let users = if self.healthy.join(a).join("users-0").exists() { a } else { b }.join("users-0");
        let before = self.repairs;
        self.repair(&[
            Change(users.join("partition.metadata"), Action::Remove),
            Change(b.join("meta.properties"), Action::RemoveDirectoryId),
        ])?;
        if self.repairs == before {
            return Err("repair did not restore a lost topic id and directory.id".to_owned());
        }
        Ok(())
    }

    /// Fails if `repair` restores an id, `doctor` then finds nothing, and the broker loses a partition.
    ///
    /// Omits the changes that destroy a partition's segments, because `repair` reports that loss and accepts it.
    fn repair(&mut self, changes: &[Change]) -> Outcome {
        let destroys = |Change(path, action): &Change| {
            kind(path) == ".log" || (kind(path) == "partition" && *action == Action::Empty)
        };
        let changes: Vec<_> = changes.iter().filter(|change| !destroys(change)).cloned().collect();
        let root = self.damaged("case", &changes)?;
        let (before, mut output) = (ids(&root)?, String::new());
        for dir in [METADATA_DIR].iter().chain(&LOG_DIRS).map(|dir| root.join(dir)).filter(|dir| dir.exists())
        {
            output += &kseg(self.kseg, &root, &["repair", "--write", &dir.to_string_lossy()], &[0, 1, 2])?;
        }
        if ids(&root)?.iter().all(|id| before.contains(id)) || !doctor(self.kseg, &root)?.is_empty() {
            return Ok(());
        }
        (self.starts, self.repairs) = (self.starts + 1, self.repairs + 1);
        let (lost, Some(reason)) = self.node.serve(&root)? else { return Ok(()) };
        Err(format!(
            "doctor finds nothing after repair, but Kafka loses {lost:?}: {reason}\n    repair: {output}"
        ))
    }
}

/// Returns each topic id and directory id of a node, with its file.
fn ids(root: &Path) -> Result<Vec<String>, String> {
    let mut find = shell::command("find");
    find.arg(root).args(["(", "-name", "partition.metadata", "-o", "-name", "meta.properties", ")"]);
    let lines = shell::output(find.args(["-exec", "grep", "-H", "", "{}", ";"]))?;
    Ok(lines
        .lines()
        .filter(|l| l.contains(":topic_id") || l.contains(":directory.id"))
        .map(str::to_owned)
        .collect())
}

/// Runs kseg on a node and returns its output. Fails unless it exits with one of `codes`.
fn kseg(kseg: &Path, root: &Path, arguments: &[&str], codes: &[i32]) -> Result<String, String> {
    let mut command = shell::command(kseg);
    command.args(arguments).arg("--server-properties").arg(root.join("server.properties"));
    let (done, shown) = (command.output(), shell::shown(&command));
    let done = done.map_err(|e| format!("{shown}: {e}"))?;
    if !done.status.code().is_some_and(|code| codes.contains(&code)) {
        return Err(format!("{shown}: {}: {}", done.status, String::from_utf8_lossy(&done.stderr)));
    }
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// Returns the errors and warnings about a node, without the suggested commands.
pub(super) fn doctor(program: &Path, root: &Path) -> Result<Vec<String>, String> {
    // The test machine's disk may be nearly full.
    let output = kseg(program, root, &["doctor", "--json", "--disk-threshold", "100"], &[0, 1])?;
    let lines: Vec<Value> = output
        .lines()
        .map(serde_json::from_str)
        .collect::<Result<_, _>>()
        .map_err(|e| format!("doctor: {e}"))?;
    if lines.last().is_none_or(|line| line["type"] != "summary") {
        return Err(format!("doctor printed no summary: {output}"));
    }
    let findings = lines.iter().filter(|line| line["severity"] == "error" || line["severity"] == "warning");
    Ok(findings
        .map(|f| ["severity", "name", "path", "message", "evidence"].map(|k| f[k].to_string()).join(" "))
        .collect())
}
