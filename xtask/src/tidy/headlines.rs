//! Checks that the figures in the README are those of the page that `cargo xtask figures` writes.

use crate::{Outcome, shell, workspace};

const SOURCE: &str = "docs/figures.md";

pub(super) fn check(found: &mut Vec<String>) -> Outcome {
    let read = |page: &str| shell::text(&workspace::root().join(page));
    let readme = read("README.md")?;
    let source = read(SOURCE)?;

    let figures = headlines(&readme);
    if figures.is_empty() {
        found.push("README.md: no figures under `## Speed`".to_owned());
    }
    for figure in figures.into_iter().filter(|figure| !source.contains(&format!(" {figure} "))) {
        found.push(format!("README.md: the figure {figure} is not in {SOURCE}"));
    }
    Ok(())
}

/// Returns the cells of the section `Speed` that are a number with an interval or a unit.
fn headlines(readme: &str) -> Vec<&str> {
    let section = readme.split("\n## ").find(|section| section.starts_with("Speed\n")).unwrap_or_default();
    let cells = section.split(['|', '\n', '*']).flat_map(|text| text.split("  ")).map(str::trim);
    let is_figure = |cell: &&str| {
        let Some((number, rest)) = cell.split_once(' ') else { return false };
        number.parse::<f64>().is_ok()
            && (rest.starts_with('[') || ["us", "ms", "k/s", "MB/s"].contains(&rest))
    };
    cells.filter(is_figure).collect()
}

#[cfg(test)]
mod tests {
    use super::headlines;

    #[test]
    fn ratios_and_measurements_are_headlines_but_labels_are_not() {
        let readme = "# A\n\n## Speed\n\n| 500 appends | 1.2 [1.0, 1.3] |\n32 reads  5.5 ms*  9 k/s  tie\n\n## B\n1 ms\n";
        assert_eq!(headlines(readme), ["1.2 [1.0, 1.3]", "5.5 ms", "9 k/s"]);
    }
}
