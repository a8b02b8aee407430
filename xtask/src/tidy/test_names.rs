//! Rules for the names of tests: they describe behaviour, and the docs name only tests that exist.

use std::collections::BTreeSet;
use std::path::Path;

const NAME_CHARS_MAX: usize = 70;
/// The number of words from which a name in a doc is checked. Shorter ones are often Kafka's or the system's.
const WORDS_MIN: usize = 5;

/// Checks the tracked `files`, given with their text.
pub(super) fn check(files: &[(&Path, String)], found: &mut Vec<String>) {
    let with_extension =
        |wanted| files.iter().filter(move |(file, _)| file.extension().is_some_and(|e| e == wanted));
    let (mut words, mut modules) = (BTreeSet::new(), BTreeSet::new());
    for (file, text) in with_extension("rs") {
        words.extend(text.split(|c: char| !c.is_alphanumeric() && c != '_'));
        modules.extend(text.split("mod ").skip(1).filter_map(|rest| rest.split([';', ' ']).next()));
        for name in test_names(text).filter(|name| is_numbered(name) || name.len() > NAME_CHARS_MAX) {
            let file = file.display();
            found.push(format!(
                "{file}: name the test {name} after its behaviour, in {NAME_CHARS_MAX} characters"
            ));
        }
    }
    for (file, text) in with_extension("md").filter(|(file, _)| !file.ends_with("CHANGELOG.md")) {
        for span in text.split('`').filter(|span| !is_known(span, &words, &modules)) {
            found.push(format!("{}: the test {span} does not exist", file.display()));
        }
    }

    // The table of promises holds only tests, so a short name must exist too.
    let is_module = |name: &str| name.ends_with("::") && is_known(name, &words, &modules);
    super::promises::check(files, |name| words.contains(name) || is_module(name), found);
}

fn test_names(source: &str) -> impl Iterator<Item = &str> {
    let mut lines = source.lines().map(str::trim_start);
    std::iter::from_fn(move || {
        lines.find(|line| *line == "#[test]" || line.starts_with("#[tokio::test"))?;
        lines.find_map(|line| line.trim_start_matches("async ").strip_prefix("fn ")?.split('(').next())
    })
}

/// Returns whether `name` starts like an entry of a catalogue: one or two words and then a number.
fn is_numbered(name: &str) -> bool {
    let is_number = |word: &&str| word.len() >= 2 && word.bytes().all(|byte| byte.is_ascii_digit());
    name.split('_').take(3).skip(1).any(|word| is_number(&word))
}

/// Returns `false` for a code span that looks like a test or a filter such as `backup::`, and matches none.
fn is_known(span: &str, words: &BTreeSet<&str>, modules: &BTreeSet<&str>) -> bool {
    if !span.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b':')) {
        return true;
    }
    match span.strip_suffix("::") {
        Some(path) => path.split("::").all(|module| modules.contains(module)),
        None => span
            .rsplit("::")
            .next()
            .is_none_or(|name| name.split('_').count() < WORDS_MIN || words.contains(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_names_and_missing_tests_are_reported() {
        let source =
            ["mod a;", "#[test]", "fn log_edge_151_x() {}", "#[test]", "fn magic_2_is_read_in_full() {}"];
        let page = "`a::magic_2_is_read_in_full` `a::` `b::` `this_test_does_not_exist` `sync_file_range`";
        let mut found = Vec::new();
        check(&[(Path::new("a.rs"), source.join("\n")), (Path::new("a.md"), page.to_owned())], &mut found);
        let expected = [
            "a.rs: name the test log_edge_151_x after its behaviour, in 70 characters",
            "a.md: the test b:: does not exist",
            "a.md: the test this_test_does_not_exist does not exist",
        ];
        assert_eq!(found, expected);
    }
}
