//! Loads scenarios and their recorded results, and replays them on kseg.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::compare::{self, Rules, View};
use super::differences::{CORRECTED, CUT_FILES, LOOKUPS, STALE_INDEX_BYTES, SUBSTITUTIONS};
use super::random;
use crate::replay::{Replay, buffers_or_preallocates};
use crate::{shell, workspace};

/// Returns the directory of the Kafka harness.
pub(crate) fn harness() -> PathBuf {
    workspace::root().join("xtask/kafka")
}

/// Returns the names of all scenarios, sorted.
pub(crate) fn names() -> Result<Vec<String>, String> {
    let folder = harness().join("scenarios");
    let failed = |e: std::io::Error| format!("{}: {e}", folder.display());
    let mut names = Vec::new();
    for entry in fs::read_dir(&folder).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        if let Some(name) = name.strip_suffix(".jsonl") {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}

/// Returns a note for the output if the scenario is not simply compared with Kafka's responses.
pub(crate) fn substitution_note(name: &str) -> String {
    if let Some((_, rows)) = CORRECTED.iter().find(|(scenario, _)| *scenario == name) {
        return format!(" except for its listed differences (see rows {rows:?} of differences.md)");
    }
    let found = SUBSTITUTIONS.iter().find(|i| i.scenario == name);
    found.map_or_else(String::new, |i| {
        format!(" (compared with {}, see row {} of differences.md)", i.answers_of, i.row)
    })
}

/// A sequence of replay operations.
#[derive(Debug)]
pub(crate) struct Scenario {
    pub(crate) name: String,
    /// The operations, without comments. `$DIR` is a placeholder for the working directory.
    pub(crate) lines: Vec<String>,
}

impl Scenario {
    /// Reads a scenario from `kafka/scenarios`.
    pub(crate) fn load(name: &str) -> Result<Scenario, String> {
        let path = harness().join("scenarios").join(format!("{name}.jsonl"));
        Ok(Scenario { name: name.to_owned(), lines: lines(&shell::text(&path)?) })
    }

    /// Returns the directory with Kafka's recorded responses and files.
    pub(crate) fn golden(&self) -> PathBuf {
        harness().join("golden").join(&self.name)
    }

    /// Reads Kafka's recorded responses and checks that there is one per operation.
    pub(crate) fn golden_answers(&self) -> Result<Vec<Value>, String> {
        let path = self.golden().join("answers.jsonl");
        let parse =
            |line: &String| serde_json::from_str(line).map_err(|e| format!("{}: {e}", path.display()));
        let answers: Vec<Value> = lines(&shell::text(&path)?).iter().map(parse).collect::<Result<_, _>>()?;
        if answers.len() != self.lines.len() {
            return Err(format!(
                "{}: {} responses for {} operations",
                path.display(),
                answers.len(),
                self.lines.len()
            ));
        }
        Ok(answers)
    }

    /// Returns the responses expected from kseg: Kafka's, with [`SUBSTITUTIONS`] applied.
    pub(crate) fn expected(&self, kafka: Vec<Value>) -> Result<Vec<Value>, String> {
        let Some(substitution) = SUBSTITUTIONS.iter().find(|i| i.scenario == self.name) else {
            return Ok(kafka);
        };
        let repaired = Scenario::load(substitution.answers_of)?.golden_answers()?;
        let damaged = self.lines.iter().rposition(|l| l.contains("\"op\":\"damage\"")).map_or(0, |n| n + 1);
        // Align the scenarios at their ends, because their `damage` operations may differ.
        let tail = self.lines.len() - damaged;
        let mut expected = kafka;
        for n in 0..tail {
            let mut answer = repaired[repaired.len() - tail + n].clone();
            if let Some(point) = answer.pointer_mut("/ok/recoveryPoint") {
                *point = json!(substitution.recovery_point);
            }
            expected[damaged + n] = answer;
        }
        Ok(expected)
    }

    /// Returns the differences from Kafka that kseg must have.
    pub(crate) fn listed_differences(&self) -> Result<Vec<String>, String> {
        if CORRECTED.iter().all(|(name, _)| *name != self.name) {
            return Ok(Vec::new());
        }
        Ok(lines(&shell::text(&harness().join("differences").join(format!("{}.txt", self.name)))?))
    }

    /// Returns the directory of expected files, with [`SUBSTITUTIONS`] applied.
    pub(crate) fn expected_folders(&self) -> PathBuf {
        let substitution = SUBSTITUTIONS.iter().find(|i| i.scenario == self.name).map(|i| i.answers_of);
        harness().join("golden").join(substitution.unwrap_or(&self.name))
    }

    /// Returns the scenario's comparison rules under `view`.
    pub(crate) fn rules(&self, view: View) -> Rules {
        let name = self.name.as_str();
        let random = name.starts_with(random::PREFIX);
        let stale_entries = STALE_INDEX_BYTES.contains(&name) || random;
        let cut_files = CUT_FILES.contains(&name);
        let lookups = LOOKUPS.contains(&name) || random;
        Rules { view, stale_entries, cut_files, trailing_zeros: buffers_or_preallocates(), lookups }
    }

    /// Replays the scenario on kseg in `folder` and returns the differences from `expected`. Appends use the
    /// `given` bytes of the expected response where it has them.
    pub(crate) fn play(&self, folder: &Path, expected: &[Value], view: View) -> Result<Vec<String>, String> {
        let rules = self.rules(view);
        let mut replay = Replay::new()?;
        replay.storage().import(folder)?;
        let mut found = Vec::new();
        let mut open = false;
        for (n, (line, expected)) in self.lines.iter().zip(expected).enumerate() {
            let line = line.replace("$DIR", &folder.to_string_lossy());
            let mut op: Value =
                serde_json::from_str(&line).map_err(|e| format!("{} line {n}: {e}", self.name))?;
            let name = op["op"].as_str().unwrap_or_default().to_owned();
            let mut place = |what: Vec<String>| {
                found.extend(what.into_iter().map(|w| format!("{} line {} {name}: {w}", self.name, n + 1)));
            };
            if let Some(given) = expected.pointer("/ok/given").and_then(Value::as_str) {
                place(given_batch(&mut replay, &mut op, given));
            }
            let answer = replay.answer(&op.to_string()).unwrap_or(Value::Null);
            match name.as_str() {
                // An abandoned log leaves its indexes as they were.
                "open" | "abandon" => open = true,
                "close" => open = false,
                _ => {}
            }
            let expected = if rules.lookups {
                without_lookup_effects(&mut replay, &op, expected, &answer)
            } else {
                expected.clone()
            };
            place(compare::answers(&name, &expected, &answer, rules, open));
        }
        replay.storage().export(folder)?;
        Ok(found)
    }
}

/// Returns Kafka's response without the side effects of its lookups (rows 6 and 32).
fn without_lookup_effects(replay: &mut Replay, op: &Value, kafka: &Value, kseg: &Value) -> Value {
    let mut batches = |read: Value| {
        let answer = replay.answer(&read.to_string())?;
        answer.pointer("/ok/batches").and_then(Value::as_array).cloned()
    };
    match op["op"].as_str() {
        Some("open" | "state") => compare::marks_in_gaps(kafka, kseg, |mark| {
            let read = json!({"op": "read", "offset": mark, "max": 1, "records": true});
            batches(read)?.first()?["baseOffset"].as_i64()
        }),
        Some("read") if kafka["ok"]["aborted"] != kseg["ok"]["aborted"] => {
            let mut read = op.clone();
            read["records"] = json!(true);
            let last = batches(read).and_then(|found| found.last()?["lastOffset"].as_i64());
            last.map_or_else(|| kafka.clone(), |last| compare::without_aborted_after(kafka, kseg, last + 1))
        }
        _ => kafka.clone(),
    }
}

fn lines(text: &str) -> Vec<String> {
    text.lines().filter(|l| !l.trim().is_empty() && !l.starts_with('#')).map(str::to_owned).collect()
}

/// Replaces a batch description with the bytes that Kafka built, and returns the differences from the batch
/// that kseg builds. Uncompressed batches must have equal bytes, and compressed ones equal contents.
fn given_batch(replay: &mut Replay, op: &mut Value, given: &str) -> Vec<String> {
    let Some(fields) = op.as_object_mut() else { return Vec::new() };
    let (kind, described) = match (fields.remove("batch"), fields.remove("marker")) {
        (Some(batch), _) => ("build", batch),
        (_, Some(marker)) => ("marker", marker),
        _ => return Vec::new(),
    };
    fields.insert("bytes".to_owned(), Value::from(given));
    let mut build = described;
    build["op"] = Value::from(kind);
    let built = replay.answer(&build.to_string()).unwrap_or(Value::Null);
    let Some(bytes) = built.pointer("/ok/bytes").and_then(Value::as_str) else {
        return vec![format!("kseg cannot build the batch: {}", compare::short(&built))];
    };
    if bytes == given {
        return Vec::new();
    }
    let compressed = build["codec"].as_str().is_some_and(|c| c != "none");
    if !compressed {
        return vec!["kseg encodes the batch differently".to_owned()];
    }
    let mut contents = |bytes: &str| {
        let mut answer =
            replay.answer(&json!({"op": "describe", "bytes": bytes}).to_string()).unwrap_or(Value::Null);
        if let Some(batches) = answer.get_mut("ok").and_then(Value::as_array_mut) {
            for batch in batches.iter_mut().filter_map(Value::as_object_mut) {
                batch.retain(|name, _| !["position", "size", "crc"].contains(&name.as_str()));
            }
        }
        answer
    };
    let (theirs, ours) = (contents(given), contents(bytes));
    let whole = Rules {
        view: View::Whole,
        stale_entries: false,
        cut_files: false,
        trailing_zeros: false,
        lookups: false,
    };
    compare::answers("build", &theirs, &ours, whole, false)
}
