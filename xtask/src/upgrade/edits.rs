//! The edits that apply the changelog's upgrade steps to the programs of a release.

use std::path::Path;

use serde::Deserialize;

use crate::release::write;
use crate::{Outcome, shell};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edits {
    #[serde(default)]
    edit: Vec<Edit>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Edit {
    /// A quotation of the upgrade step.
    changelog: String,
    files: Vec<String>,
    old: String,
    new: String,
}

/// Applies the edits of a TOML text in order to the files below `root`. Each must quote a step from `changes`.
pub(super) fn apply(edits: &str, changes: &str, root: &Path) -> Outcome {
    let edits: Edits = toml::from_str(edits).map_err(|error| error.to_string())?;
    let changes = unwrapped(changes);

    for Edit { changelog, files, old, new } in edits.edit {
        let quotation = unwrapped(&changelog);
        if quotation.is_empty() || !changes.contains(&quotation) {
            return Err(format!("the changelog lacks the step {quotation:?}"));
        }
        if files.is_empty() || old.is_empty() {
            return Err(format!("the edit for {quotation:?} changes nothing"));
        }

        for file in files {
            let path = root.join(&file);
            let text = shell::text(&path)?;
            if !text.contains(&old) {
                return Err(format!("{file} does not contain {old:?}"));
            }
            write(&path, &text.replace(&old, &new))?;
        }
    }
    Ok(())
}

/// Joins the lines of a text, so that a quotation need not wrap like its source.
fn unwrapped(text: &str) -> String {
    Vec::from_iter(text.split_whitespace()).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(changelog: &str, old: &str) -> Result<String, String> {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("a.rs");
        write(&file, "f(); f();")?;

        let edit = format!("[[edit]]\nchangelog = '{changelog}'\nfiles = ['a.rs']\nold = '{old}'\nnew = 'g'");
        apply(&edit, "- Call `g`\n  for `f`.", root.path())?;
        shell::text(&file)
    }

    #[test]
    fn an_edit_needs_a_step_of_the_changelog_and_a_match() {
        assert_eq!(edited("Call `g` for `f`.", "f").unwrap(), "g(); g();");
        assert_eq!(edited("Call `h`", "f").unwrap_err(), "the changelog lacks the step \"Call `h`\"");
        assert_eq!(edited("", "f").unwrap_err(), "the changelog lacks the step \"\"");
        assert_eq!(edited("Call `g`", "h").unwrap_err(), "a.rs does not contain \"h\"");
    }
}
