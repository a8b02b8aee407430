//! Markdown pages with generated sections. A section starts with `<!-- section: NAME -->` and ends at the next marker.

use std::fs;
use std::path::Path;

use crate::{Outcome, shell};

/// Replaces the section `name` of a page, or appends it.
pub(crate) fn update(path: &Path, name: &str, section: &str) -> Outcome {
    fs::write(path, with_section(&shell::text(path)?, name, section))
        .map_err(|error| format!("{}: {error}", path.display()))
}

fn with_section(page: &str, name: &str, section: &str) -> String {
    let marker = format!("\n<!-- section: {name} -->");
    let (before, rest) = page.split_once(&marker).unwrap_or((page, ""));
    let after = rest.find("\n<!-- section: ").map_or("", |start| &rest[start..]);
    format!("{before}{marker}\n\n{section}{after}")
}

/// Returns the tables in a program's output.
pub(crate) fn tables(output: &str) -> Vec<String> {
    let lines: Vec<_> = output.lines().collect();
    let blocks = lines.split(|line| !line.starts_with('|')).filter(|block| !block.is_empty());
    blocks.map(|block| block.join("\n") + "\n").collect()
}

/// Returns `table` without the column that has the heading `title`.
pub(crate) fn without_column(table: &str, title: &str) -> String {
    let head = table.lines().next().unwrap_or_default();
    let column = head.split('|').position(|cell| cell.trim() == title);
    let shorten = |line: &str| {
        let cells = line.split('|').enumerate().filter(|&(index, _)| Some(index) != column);
        cells.map(|(_, cell)| cell).collect::<Vec<_>>().join("|") + "\n"
    };
    table.lines().map(shorten).collect()
}

#[cfg(test)]
mod tests {
    use super::{tables, with_section, without_column};

    #[test]
    fn only_the_named_section_is_replaced() {
        let other = "\n<!-- section: tool-notes -->\nB\n";
        let page = with_section("A\n", "tool", "old\n") + other;
        assert_eq!(
            with_section(&page, "tool", "new\n"),
            format!("A\n\n<!-- section: tool -->\n\nnew\n{other}")
        );
    }

    #[test]
    fn a_table_loses_the_named_column() {
        assert_eq!(without_column("| a | b |\n|---|--:|\n| 1 | 2 |\n", "a"), "| b |\n|--:|\n| 2 |\n");
    }

    #[test]
    fn tables_are_separated_from_other_output() {
        assert_eq!(tables("title\n| a |\n| 1 |\n\ntext\n| b |"), ["| a |\n| 1 |\n", "| b |\n"]);
    }
}
