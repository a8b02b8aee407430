//! Copies the first example of each crate into its README. The API documentation includes the same file.

use std::path::PathBuf;

use crate::{shell, workspace};

/// Each README, and the source of its first Rust block. The other crates include their README in their API documentation.
const SOURCES: [(&str, &str); 9] = [
    ("README.md", "log/doctest/first_example.rs"),
    ("cleaner/README.md", "cleaner/doctest/first_example.rs"),
    ("format/README.md", "format/doctest/first_example.rs"),
    ("index/README.md", "index/doctest/first_example.rs"),
    ("io-backends/README.md", "io-backends/doctest/first_example.rs"),
    ("journal/README.md", "journal/examples/accounts.rs"),
    ("log/README.md", "log/doctest/first_example.rs"),
    ("repair/README.md", "repair/doctest/first_example.rs"),
    ("segment/README.md", "segment/doctest/first_example.rs"),
];

/// Returns the path of each README, and its text with the current example.
pub(super) fn readmes() -> Result<Vec<(PathBuf, String)>, String> {
    let read = |file| shell::text(&workspace::root().join(file));

    let mut files = Vec::new();
    for (readme, source) in SOURCES {
        let text = with_example(&read(readme)?, &read(source)?);
        files.push((readme.into(), text.ok_or(format!("{readme} has no Rust example"))?));
    }
    Ok(files)
}

/// Replaces the code of the first Rust block in `markdown`.
fn with_example(markdown: &str, example: &str) -> Option<String> {
    let fence = markdown.find("```rust")?;
    let start = fence + markdown[fence..].find('\n')? + 1;
    let end = start + markdown[start..].find("```")?;

    Some([&markdown[..start], example, &markdown[end..]].concat())
}

#[cfg(test)]
mod tests {
    use super::with_example;

    #[test]
    fn only_the_first_rust_block_is_replaced() {
        let page = |code| format!("```sh\nls\n```\n```rust,no_run\n{code}```\ntext\n```rust\nsecond\n```\n");

        assert_eq!(with_example(&page("old\n"), "new\n"), Some(page("new\n")));
        assert_eq!(with_example("no code", "new\n"), None);
    }
}
