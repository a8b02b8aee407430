//! Checks that each promise of the guarantees page has tests, and that those tests exist.

use std::collections::BTreeMap;
use std::path::Path;

const PAGE: &str = "docs/guarantees.md";
const TABLE: &str = "xtask/promises.toml";
/// The start of an entry that names a task instead of a test.
const TASK: &str = "cargo xtask ";

/// Compares the page with the table, which are among the tracked `files`. `exists` looks up a test or a module.
pub(super) fn check(files: &[(&Path, String)], exists: impl Fn(&str) -> bool, found: &mut Vec<String>) {
    let table: BTreeMap<String, Vec<String>> = match toml::from_str(text_of(files, TABLE)) {
        Ok(table) => table,
        Err(error) => {
            found.push(format!("{TABLE}: {error}"));
            return;
        }
    };
    let promises: Vec<&str> = text_of(files, PAGE).lines().filter_map(promise_name).collect();

    for (n, &name) in promises.iter().enumerate() {
        if promises[..n].contains(&name) {
            found.push(format!("{PAGE}: two promises are named {name:?}"));
        } else if table.get(name).is_none_or(Vec::is_empty) {
            found.push(format!("{TABLE}: the promise {name:?} has no tests"));
        }
    }

    for (name, tests) in &table {
        if !promises.contains(&name.as_str()) {
            found.push(format!("{TABLE}: {name:?} is not a promise of {PAGE}"));
        }
        for test in tests {
            if !test.starts_with(TASK) && !exists(test.as_str()) {
                found.push(format!("{TABLE}: the test {test} does not exist"));
            }
        }
    }
}

/// Returns the text of the file at `path`, or an empty text if that file is not tracked.
fn text_of<'a>(files: &'a [(&Path, String)], path: &str) -> &'a str {
    files.iter().find(|(file, _)| *file == Path::new(path)).map_or("", |(_, text)| text.as_str())
}

/// Returns the bold start of a list item, without its full stop.
fn promise_name(line: &str) -> Option<&str> {
    let (name, _) = line.strip_prefix("- **")?.split_once("**")?;
    Some(name.trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promises_and_their_tests_must_match() {
        let page = "- **A.** Text.\n- A limit.\n- **B.** Text.\n- **C.** Text.\n- **A.** Text.\n";
        let table = "A = ['known', 'gone', 'cargo xtask loom']\nB = []\nD = ['known']\n";
        let files = [(Path::new(PAGE), page.to_owned()), (Path::new(TABLE), table.to_owned())];
        let mut found = Vec::new();
        check(&files, |test| test == "known", &mut found);
        let expected = [
            "xtask/promises.toml: the promise \"B\" has no tests",
            "xtask/promises.toml: the promise \"C\" has no tests",
            "docs/guarantees.md: two promises are named \"A\"",
            "xtask/promises.toml: the test gone does not exist",
            "xtask/promises.toml: \"D\" is not a promise of docs/guarantees.md",
        ];
        assert_eq!(found, expected);
    }
}
