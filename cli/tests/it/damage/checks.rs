//! Compares the results of `kseg verify` and `kseg repair` with the damage that was applied.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::generator::{Damage, Fault, Segment, Target};
use super::oracle::{self, Batch, Role};

/// Returns the findings of `kseg verify`. Fails if its exit code does not match them.
pub(crate) fn verify(kseg: &Path, path: &Path, flags: &[&str]) -> Result<Vec<Value>, String> {
    let output = Command::new(kseg).args(["verify", "--json"]).args(flags).arg(path).output();
    let output = output.map_err(|e| format!("{}: {e}", kseg.display()))?;
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    let mut lines: Vec<Value> = lines.collect::<Result<_, _>>().map_err(|e| e.to_string())?;
    let finished = lines.pop().is_some_and(|last| last["type"] == "summary");
    let damaged = lines.iter().any(|finding| finding["level"] == "error");
    if !finished || output.status.code() != Some(damaged.into()) {
        return Err(format!("kseg verify: {}: {}", output.status, String::from_utf8_lossy(&output.stderr)));
    }
    Ok(lines)
}

impl Damage {
    pub(crate) fn folder(&self) -> &Path {
        self.file.parent().expect("a folder")
    }

    fn error(&self, problem: String) -> String {
        let Damage { target, fault, file, position, damaged, .. } = self;
        format!("{target:?} {fault:?}, {} at {position:?}, batches {damaged:?}: {problem}", file.display())
    }

    fn survived(&self, batch: &Batch) -> bool {
        !self.damaged.contains(&batch.offsets.start)
    }

    fn in_folder<'a>(&self, findings: &'a [Value]) -> impl Iterator<Item = &'a Value> {
        findings
            .iter()
            .filter(|f| f["path"].as_str().is_some_and(|f| Path::new(f).starts_with(self.folder())))
    }

    /// Checks that a finding has the damaged file and position.
    pub(crate) fn check_found(&self, findings: &[Value]) -> Result<(), String> {
        let found = self.in_folder(findings).filter(|f| f["path"].as_str() == self.file.to_str()).any(|f| {
            let located = f["pos"].as_u64().is_some_and(|pos| self.position.contains(&(pos as usize)));
            let error = f["level"] == "error";
            match (self.target, self.fault) {
                (Target::Log(..) | Target::Index(_, "txnindex"), Fault::Delete) => error,
                (_, Fault::Delete) => true,
                (Target::Snapshot | Target::Text(_), _) => error,
                _ => error && located,
            }
        });
        // A healthy directory need not have these files.
        let optional = self.target == Target::Snapshot
            || matches!(self.target, Target::Text(name) if name.ends_with("offset-checkpoint"));
        if found || (optional && self.fault == Fault::Delete) {
            return Ok(());
        }
        let others: Vec<_> = self
            .in_folder(findings)
            .map(|f| format!("{} {} at {}", f["level"], f["name"], f["pos"]))
            .collect();
        Err(self.error(format!("not found; verify reported [{}]", others.join(", "))))
    }

    /// Checks the repaired partition, given the findings of another `kseg verify`.
    pub(crate) fn check_repaired(&self, findings: &[Value]) -> Result<(), String> {
        if let Some(finding) = self.in_folder(findings).next() {
            return Err(self.error(format!("after repair: {finding}")));
        }
        let log = oracle::batches(self.folder()).map_err(|e| self.error(e))?;
        let has = |log: &[Batch], batch: &Batch| log.iter().any(|other| other.bytes == batch.bytes);
        if let Some(lost) = self.original.iter().find(|batch| self.survived(batch) && !has(&log, batch)) {
            return Err(self.error(format!("repair lost the undamaged offsets {:?}", lost.offsets)));
        }
        if let Some(new) = oracle::data(&log).find(|b| !b.offsets.is_empty() && !has(&self.original, b)) {
            return Err(self.error(format!("offsets {:?} differ from the original", new.offsets)));
        }
        self.check_committed(&oracle::committed(self.folder(), &log).map_err(|e| self.error(e))?)
    }

    /// Checks the offsets visible under `read_committed`. A transaction whose commit marker was damaged may be
    /// hidden. If the end of the log is lost, it may also stay open and hide the records after it.
    pub(crate) fn check_committed(&self, visible: &BTreeSet<i64>) -> Result<(), String> {
        let end_lost = matches!(self.target, Target::Log(Segment::Active, _))
            && self.original.last().is_some_and(|last| !self.survived(last));
        let mut blocked = false;
        for batch in oracle::data(&self.original) {
            let marker = oracle::marker(&self.original, batch);
            let decided = marker.is_none_or(|marker| self.survived(marker));
            blocked |= end_lost && !decided;
            let mut offsets = batch.offsets.clone();
            if marker.is_some_and(|marker| marker.role == Role::Abort) {
                if offsets.any(|offset| visible.contains(&offset)) {
                    return Err(self.error(format!("the aborted offsets {:?} are visible", batch.offsets)));
                }
            } else if self.survived(batch) && decided && !blocked && !offsets.all(|o| visible.contains(&o)) {
                return Err(self.error(format!("the committed offsets {:?} are hidden", batch.offsets)));
            }
        }
        Ok(())
    }
}
