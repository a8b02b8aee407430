//! Compares kseg with Kafka's recorded responses and directories. Does not need Java.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::compare::{self, View};
use super::differences::{NOT_RUN, required};
use super::folders;
use super::scenario::{self, Scenario};

/// The result of one scenario.
#[derive(Debug)]
pub(crate) struct Comparison {
    /// How much of the scenario must match, or `None` if it is unlisted.
    pub(crate) required: Option<View>,
    /// The differences under the widest view.
    pub(crate) found: Vec<String>,
    /// The widest view under which the scenario matches.
    pub(crate) agrees: Option<View>,
}

impl Comparison {
    pub(crate) fn failed(&self) -> bool {
        self.required.is_some() && self.agrees.is_none()
    }
}

/// Replays one scenario against Kafka's recorded responses.
///
/// # Errors
/// The recorded data is incomplete, or a temporary directory cannot be created.
pub(crate) fn scenario(name: &str) -> Result<Comparison, String> {
    let scenario = Scenario::load(name)?;
    let kafka = scenario.golden_answers()?;
    let expected = scenario.expected(kafka)?;
    verdict(&scenario, &expected, &scenario.expected_folders())
}

/// Replays a scenario under each permitted view, widest first, until it matches.
///
/// # Errors
/// As for [`scenario()`].
pub(crate) fn verdict(scenario: &Scenario, expected: &[Value], left: &Path) -> Result<Comparison, String> {
    let required = required(&scenario.name);
    let views: &[View] =
        if required == Some(View::Whole) { &[View::Whole] } else { &[View::Whole, View::WithoutProducers] };
    let mut widest = None;
    for view in views {
        let found = differences(scenario, expected, left, *view)?;
        if found.is_empty() {
            return Ok(Comparison { required, found: widest.unwrap_or_default(), agrees: Some(*view) });
        }
        widest.get_or_insert(found);
    }
    Ok(Comparison { required, found: widest.unwrap_or_default(), agrees: None })
}

/// Replays a scenario under one view and returns the unexpected differences in its responses and files.
///
/// # Errors
/// As for [`scenario()`].
pub(super) fn differences(
    scenario: &Scenario,
    expected: &[Value],
    left: &Path,
    view: View,
) -> Result<Vec<String>, String> {
    let folder = temp_dir()?;
    let mut found = scenario.play(folder.path(), expected, view)?;
    found.extend(left_folders(scenario, left, folder.path(), view)?);
    let found =
        Vec::from_iter(found.iter().map(|line| line.replace(&*folder.path().to_string_lossy(), "$DIR")));

    let listed = scenario.listed_differences()?;
    let unlisted = found.iter().filter(|line| !listed.contains(line)).cloned();
    let missing = listed.iter().filter(|line| !found.contains(line)).map(|line| format!("not found: {line}"));
    Ok(unlisted.chain(missing).collect())
}

/// Compares the partition folders that two runs have left.
fn left_folders(scenario: &Scenario, kafka: &Path, kseg: &Path, view: View) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for partition in partitions(kafka)? {
        let Some(name) = partition.file_name() else { continue };
        let ours = kseg.join(name);
        if !ours.is_dir() {
            found.push(format!("{}: no folder {}", scenario.name, name.to_string_lossy()));
            continue;
        }
        let differ = compare::folders(&partition, &ours, scenario.rules(view))?;
        found
            .extend(differ.into_iter().map(|d| format!("{}: {}/{d}", scenario.name, name.to_string_lossy())));
    }
    Ok(found)
}

/// Returns the subdirectories, sorted.
pub(crate) fn partitions(folder: &Path) -> Result<Vec<PathBuf>, String> {
    let failed = |e: std::io::Error| format!("{}: {e}", folder.display());
    let mut out = Vec::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.is_dir() {
            out.push(path);
        }
    }
    out.sort();
    Ok(out)
}

/// Creates a directory that is deleted on drop.
pub(crate) fn temp_dir() -> Result<tempfile::TempDir, String> {
    tempfile::Builder::new()
        .prefix("kseg-conformance-")
        .tempdir()
        .map_err(|e| format!("temporary folder: {e}"))
}

/// Runs every scenario, or only the named one, and opens its recorded directories. Prints one line per scenario.
///
/// # Errors
/// A required scenario or a recorded directory does not match.
pub(crate) fn run(only: Option<&str>) -> Result<(), String> {
    let names: Vec<String> = scenario::names()?.into_iter().filter(|n| only.is_none_or(|o| o == n)).collect();
    if names.is_empty() {
        return Err(format!("unknown scenario {}", only.unwrap_or_default()));
    }
    let mut failed = Vec::new();
    let mut required = 0;
    for name in &names {
        if NOT_RUN.contains(&name.as_str()) {
            println!("golden {name:<34} not run: needs an unsupported operation");
        } else {
            let verdict = scenario(name)?;
            required += u32::from(verdict.required.is_some());
            println!("golden {name:<34} {}{}", summary(&verdict), scenario::substitution_note(name));
            if verdict.failed() {
                failed.extend(verdict.found.clone());
            } else if only.is_some() {
                verdict.found.iter().for_each(|f| println!("  {f}"));
            }
        }
        failed.extend(folders::open(name)?);
    }
    println!(
        "golden: {required} of {} scenarios required to match, {} folders opened",
        names.len(),
        names.len()
    );
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("{} differences\n  {}", failed.len(), failed.join("\n  ")))
    }
}

/// Formats a verdict for the output.
pub(crate) fn summary(verdict: &Comparison) -> String {
    let view = |v: &View| match v {
        View::Whole => "matches",
        View::WithoutProducers => "matches except for producer state",
    };
    match (&verdict.required, &verdict.agrees) {
        (Some(required), Some(v)) if required == v => view(v).to_owned(),
        (Some(_), Some(v)) => format!("{}; move it to REQUIRED in differences.rs", view(v)),
        (Some(_), None) => format!("DIFFERS in {} places", verdict.found.len()),
        (None, Some(v)) => format!("{}, but is unlisted; add it to differences.rs", view(v)),
        (None, None) => format!("not required; differs in {} places", verdict.found.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::scenario;
    use crate::conformance::differences::{REQUIRED, REQUIRED_WITHOUT_PRODUCERS};
    use crate::conformance::{folders, scenario as scenarios};
    use crate::test_sample::some;

    #[test]
    fn required_scenarios_match_kafka() {
        let mut found = Vec::new();
        for name in some(8, REQUIRED.iter().chain(REQUIRED_WITHOUT_PRODUCERS)) {
            let verdict = scenario(name).unwrap();
            if verdict.failed() {
                found.extend(verdict.found);
            }
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    #[test]
    fn golden_folders_of_all_scenarios_open_and_read() {
        let mut found = Vec::new();
        for name in some(8, scenarios::names().unwrap()) {
            found.extend(folders::open(&name).unwrap());
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }
}
