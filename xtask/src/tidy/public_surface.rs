//! Rules that keep the public API small: one path for each item, one hidden module, and limits on the functions.

use std::collections::BTreeSet;
use std::path::Path;

use crate::Outcome;
use crate::api::{self, Surface};
use crate::workspace::{self, Workspace};

/// The second paths that are allowed, such as `kseg_log::Name`. Add one only if the user docs show both paths.
const SECOND_PATHS: &[&str] = &[
    "kseg_io_backends::custom::Align",
    "kseg_io_backends::custom::FileCaps",
    "kseg_io_backends::custom::MapAccess",
    "kseg_io_backends::custom::MappedRegion",
    "kseg_io_backends::custom::MappedWords",
    "kseg_log::append::WriterOptions",
    "kseg_log::directory::TopicPartition",
];

/// The maximum number of documented functions in all libraries together.
const FUNCTIONS_MAX: usize = 1100;

/// The maximum number of hidden functions in all libraries together. Lower it when you remove some.
const HIDDEN_FUNCTIONS_MAX: usize = 848;

/// The maximum number of documented functions of a type, by crate and type.
const METHODS_MAX: &[(&str, &str, usize)] = &[("kseg_log", "Log", 60), ("kseg_log", "LogDir", 40)];

/// Checks the published libraries. `texts` has the tracked files.
pub(super) fn check(workspace: &Workspace, texts: &[(&Path, String)], found: &mut Vec<String>) -> Outcome {
    let root = workspace::root();
    let mut surfaces = Vec::new();
    for package in workspace.packages.iter().filter(|package| workspace::is_published(package)) {
        surfaces.extend(api::library(root, package)?);

        let src = workspace::folder(package).join("src");
        for (file, text) in texts.iter().filter(|(file, _)| root.join(file).starts_with(&src)) {
            deprecated_items(file, text, found);
        }
    }

    second_paths(&surfaces, SECOND_PATHS, found);
    hidden_exports(&surfaces, found);
    function_counts(&surfaces, found);
    Ok(())
}

fn deprecated_items(file: &Path, text: &str, found: &mut Vec<String>) {
    for (n, line) in text.lines().map(str::trim_start).enumerate() {
        let is_conditional = line.starts_with("#[cfg_attr(") && line.contains(", deprecated");
        if line.starts_with("#[deprecated") || is_conditional {
            found.push(format!("{}:{}: delete the item instead of deprecating it", file.display(), n + 1));
        }
    }
}

fn second_paths(surfaces: &[Surface], allowed: &[&str], found: &mut Vec<String>) {
    let mut unused: BTreeSet<&str> = allowed.iter().copied().collect();
    for paths in surfaces.iter().flat_map(|surface| &surface.paths) {
        let mut paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        while paths.len() > 1
            && let Some(at) = paths.iter().position(|path| allowed.contains(path))
        {
            unused.remove(paths.remove(at));
        }

        if paths.len() > 1 {
            found.push(format!("one item has several public paths: {}", paths.join(", ")));
        }
    }

    for path in unused {
        found.push(format!("{path} is not a second path; remove it from SECOND_PATHS"));
    }
}

fn hidden_exports(surfaces: &[Surface], found: &mut Vec<String>) {
    for surface in surfaces {
        for name in surface.hidden_at_root.iter().filter(|name| name.text != "internal") {
            found.push(format!("{}: document `{}`, or move it to `internal`", name.place, name.text));
        }

        let internal = format!("{}::internal", surface.name);
        let is_exported = surface.paths.iter().any(|paths| paths.contains(&internal));
        if is_exported && !surface.hidden_at_root.iter().any(|name| name.text == "internal") {
            found.push(format!("{internal} needs #[doc(hidden)]"));
        }
    }
}

fn function_counts(surfaces: &[Surface], found: &mut Vec<String>) {
    let all = || surfaces.iter().flat_map(|surface| surface.functions.iter().map(move |f| (surface, f)));
    let documented = || all().filter(|(_, function)| function.is_documented);
    let mut limit = |subject: &str, kind: &str, count: usize, most: usize| {
        if count > most {
            found.push(format!(
                "{subject}: {count} {kind} functions, expected at most {most}; see `cargo xtask api --list`"
            ));
        }
    };

    limit("all libraries", "documented", documented().count(), FUNCTIONS_MAX);
    limit("all libraries", "hidden", all().count() - documented().count(), HIDDEN_FUNCTIONS_MAX);
    for &(library, owner, most) in METHODS_MAX {
        let methods = documented().filter(|(of, f)| of.name == library && f.owner.as_deref() == Some(owner));
        limit(owner, "documented", methods.count(), most);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations(source: &str, allowed: &[&str]) -> Vec<String> {
        let file = Path::new("lib.rs");
        let surfaces = [Surface::read("kseg_log", file, &|_| Ok(source.to_owned())).unwrap()];

        let mut found = Vec::new();
        deprecated_items(file, source, &mut found);
        second_paths(&surfaces, allowed, &mut found);
        hidden_exports(&surfaces, &mut found);
        function_counts(&surfaces, &mut found);
        found
    }

    #[test]
    fn every_kind_of_second_path_is_refused() {
        for (source, paths) in [
            ("pub mod a { pub struct A; } pub use a::A;", "A, kseg_log::a::A"),
            ("mod a { pub fn f() {} } pub use a::{f, f as g};", "f, kseg_log::g"),
            ("pub struct A<T>(T); pub type B<T> = A<T>;", "A, kseg_log::B"),
            ("pub mod a { pub struct A; } mod b { pub use super::a::*; } pub use b::*;", "A, kseg_log::a::A"),
            (
                "pub struct A; #[doc(hidden)] pub mod internal { pub use crate::A; }",
                "A, kseg_log::internal::A",
            ),
            ("pub use other::A; pub mod a { pub use other::inner::A; }", "A, kseg_log::a::A"),
        ] {
            let expected = format!("one item has several public paths: kseg_log::{paths}");
            assert_eq!(violations(source, &[]), [expected], "{source}");
        }
    }

    #[test]
    fn single_paths_and_hidden_methods_are_accepted() {
        let source = "pub use {other, other::A}; pub type B = u64; pub type C = u64;
            mod d { pub struct D; impl D { #[doc(hidden)] pub fn f() {} } } pub use d::D;
            #[doc(hidden)] pub mod internal { pub struct E; }";
        assert_eq!(violations(source, &[]), [""; 0]);
    }

    #[test]
    fn an_exception_must_be_a_second_path() {
        let source = "pub mod a { pub struct A; } pub use a::A; pub struct B;";
        let expected = ["kseg_log::B is not a second path; remove it from SECOND_PATHS"];
        assert_eq!(violations(source, &["kseg_log::A", "kseg_log::B"]), expected);
    }

    #[test]
    fn hidden_exports_and_deprecated_items_are_refused() {
        let source = "#[doc(hidden)] pub mod a {}\n#[cfg(loom)] #[doc(hidden)] pub use other::B;\n\
                      #[deprecated] pub fn f() {} pub mod internal {}";
        let expected = [
            "lib.rs:3: delete the item instead of deprecating it",
            "lib.rs:1: document `a`, or move it to `internal`",
            "lib.rs:2: document `B`, or move it to `internal`",
            "kseg_log::internal needs #[doc(hidden)]",
        ];
        assert_eq!(violations(source, &[]), expected);
    }

    #[test]
    fn one_function_over_a_limit_is_refused() {
        for (owner, most) in [("Log", 60), ("LogDir", 40), ("Other", 1100)] {
            for (count, expected) in [(most, 0), (most + 1, 1)] {
                let methods: String = (0..count).map(|n| format!("pub fn f{n}() {{}}")).collect();
                let source = format!("pub struct {owner}; impl {owner} {{ {methods} }}");
                assert_eq!(violations(&source, &[]).len(), expected, "{count} on {owner}");
            }
        }
    }

    #[test]
    fn one_hidden_function_over_the_limit_is_refused() {
        for (count, expected) in [(HIDDEN_FUNCTIONS_MAX, 0), (HIDDEN_FUNCTIONS_MAX + 1, 1)] {
            let functions: String = (0..count).map(|n| format!("pub fn f{n}() {{}}")).collect();
            let source = format!("#[doc(hidden)] pub mod internal {{ {functions} }}");
            assert_eq!(violations(&source, &[]).len(), expected, "{count}");
        }
    }
}
