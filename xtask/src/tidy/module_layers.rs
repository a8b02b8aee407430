//! Checks that imports between a crate's top-level modules point in one direction.
//!
//! The check follows `mod` declarations from `lib.rs` and resolves every path that starts with `crate`, `super` or
//! `self`. It works on tokens, so it sees paths inside macros and ignores comments and strings. Test items are exempt.

mod parts;

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use self::parts::Parts;

/// Each source directory with its top-level modules, highest layer first. A module may use only the modules to the
/// right of the next `>`. Modules separated by commas share a layer and must not use each other.
const ORDERS: &[(&str, &str)] = &[
    (
        "log/src",
        "guides, internal > api > everyday, manager, model, store_api > dir > record_reader, commit \
         > journal > partition > dir_shared > read_only > gap, rolling, chunk, state, parked > manifest, space_needs \
         > producer, leader_epoch, config > dir_lock, legacy, offset_checkpoint, offloaded, partition_metadata, segment_names, start_file, swap_list, unsynced_roll \
         > checked_line, rows, topic_name, own_files, file_limits > runtime > error > extensible, sync",
    ),
    ("repair/src", "guides, internal > repair > verify > folder_stamps, sync"),
    (
        "store/src",
        "guides > internal, testing > open > backup > read > handles > upkeep > topics > write > space > tasks, convert, recent > error > sync",
    ),
    (
        "benches/src",
        "program > runner > scenarios > workload > scenario > bench > filled, fio > reference, supply > contest \
         > recorder > device > environment, jvm, mapped, medium, payload, series > error, rounds, stats, usage",
    ),
    (
        "io-backends/src",
        "guides, custom, internal > testing > spec > engine > group > append > access, persist, slot_file, wrapper > file_limit > at_open, file_name > backend > os > ticket > op > append_plan, align > error > escape, sync, units",
    ),
];

/// The modules of `log` that only group others. The layers apply to their children, and those of one name share a layer.
const GROUPS: [&str; 4] = ["kafka", "embedded", "inspect", "files"];

/// The module through which all layers of `kafka` call `embedded`. It has no layer of its own.
const HOOKS: &str = "hooks";

fn ungrouped(path: &[String]) -> &[String] {
    let is_grouped = path.first().is_some_and(|first| GROUPS.contains(&first.as_str()));
    &path[usize::from(is_grouped)..]
}

/// Returns the text of a file, given its path relative to the workspace root.
type ReadFile<'a> = &'a dyn Fn(&str) -> Option<String>;

/// Returns the violations in all crates that have a layer order.
pub(super) fn check(read: ReadFile<'_>) -> Vec<String> {
    ORDERS.iter().flat_map(|(src, order)| check_crate(src, order, read)).collect()
}

fn check_crate(src: &str, order: &str, read: ReadFile<'_>) -> BTreeSet<String> {
    let mut scanner = Scanner {
        src,
        read,
        modules: BTreeSet::new(),
        references: Vec::new(),
        parts: Parts::default(),
        errors: BTreeSet::new(),
    };
    scanner.scan_file(&[]);
    let Scanner { modules, references, parts, mut errors, .. } = scanner;
    errors.extend(parts.violations(&references));

    let layers: BTreeMap<&str, usize> = order
        .split('>')
        .enumerate()
        .flat_map(|(depth, layer)| layer.split(',').map(move |name| (name.trim(), depth)))
        .collect();
    for name in modules.iter().filter(|name| *name != HOOKS && !layers.contains_key(name.as_str())) {
        errors.insert(format!("{src}: module `{name}` has no layer; add it to {}", file!()));
    }
    for name in layers.keys().filter(|name| !modules.contains(**name)) {
        errors.insert(format!("{src}: module `{name}` does not exist; remove it from {}", file!()));
    }

    let re_exports: BTreeMap<&String, &String> = references
        .iter()
        .filter(|reference| reference.from.is_none())
        .filter_map(|reference| Some((&reference.name, reference.path.first()?)))
        .collect();
    for Reference { file, from, path, .. } in &references {
        let Some(from) = from else { continue };
        let full = format!("crate{}", path.iter().flat_map(|name| ["::", name]).collect::<String>());
        // The root can export a function under the name of a module. A longer path always means the module.
        let target = path.first().filter(|first| *first != "*").and_then(|first| {
            let (module, item) = (modules.get(first), re_exports.get(first).copied());
            if path.len() > 1 { module.or(item) } else { item.or(module) }
        });
        let Some(to) = target else {
            errors.insert(format!("{file}: cannot resolve `{full}`; import from the defining module"));
            continue;
        };
        if let (Some(from_depth), Some(to_depth)) = (layers.get(from.as_str()), layers.get(to.as_str()))
            && from != to
            && to_depth <= from_depth
        {
            errors.insert(format!("{file}: `{from}` must not use `{to}` (`{full}`)"));
        }
    }
    errors
}

/// One use of a path in the source.
struct Reference {
    file: String,
    /// The top-level module that contains the reference, or `None` for the crate root.
    from: Option<String>,
    /// Like `from`, but a group counts as a module.
    part: Option<String>,
    /// The path from the crate root.
    full_path: Vec<String>,
    /// That path without its group.
    path: Vec<String>,
    /// The name that an import of the path binds.
    name: String,
}

/// A walk over a crate that collects its top-level modules and references.
struct Scanner<'a> {
    src: &'a str,
    read: ReadFile<'a>,
    modules: BTreeSet<String>,
    references: Vec<Reference>,
    parts: Parts,
    errors: BTreeSet<String>,
}

impl Scanner<'_> {
    fn scan_file(&mut self, module: &[String]) {
        let name = if module.is_empty() { "lib".to_owned() } else { module.join("/") };
        let stem = format!("{}/{name}", self.src);
        let files = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
        let Some((file, text)) = files.iter().find_map(|file| Some((file, (self.read)(file)?))) else {
            self.errors.insert(format!("{stem}.rs: cannot read the module"));
            return;
        };
        match text.parse() {
            Ok(stream) => self.scan(file, module, stream),
            Err(error) => drop(self.errors.insert(format!("{file}: {error}"))),
        }
    }

    fn scan(&mut self, file: &str, module: &[String], stream: TokenStream) {
        let tokens = Vec::from_iter(stream);
        let mut rest = tokens.as_slice();
        while let [token, tail @ ..] = rest {
            self.parts.note(file, module, rest);
            rest = match tail {
                [attribute, item @ ..] if is(token, &["#"]) && requires_test(attribute) => skip_item(item),
                [TokenTree::Ident(name), body, tail @ ..] if is(token, &["mod"]) => {
                    let child = [module, &[name.to_string()]].concat();
                    self.modules.extend(ungrouped(&child).first().cloned());
                    match body {
                        TokenTree::Group(body) => self.scan(file, &child, body.stream()),
                        _ => self.scan_file(&child),
                    }
                    tail
                }
                _ if module.is_empty() && is(token, &["use"]) => {
                    self.scan_path(file, module, Vec::new(), tail)
                }
                [next, ..] if is(token, &["crate", "super", "self"]) && is(next, &[":", "as"]) => {
                    self.scan_path(file, module, module.to_vec(), rest)
                }
                _ => {
                    if let TokenTree::Group(group) = token {
                        self.scan(file, module, group.stream());
                    }
                    tail
                }
            };
        }
    }

    /// Records the path or import tree at the start of `tokens`, relative to `path`. Returns the remaining tokens.
    fn scan_path<'t>(
        &mut self,
        file: &str,
        module: &[String],
        mut path: Vec<String>,
        tokens: &'t [TokenTree],
    ) -> &'t [TokenTree] {
        let [segment, rest @ ..] = tokens else { return tokens };
        if let TokenTree::Group(group) = segment {
            for branch in Vec::from_iter(group.stream()).split(|token| is(token, &[","])) {
                self.scan_path(file, module, path.clone(), branch);
            }
            return rest;
        }
        match segment.to_string().as_str() {
            "crate" => path.clear(),
            "super" => drop(path.pop()),
            "self" | "<" => {}
            name => path.push(name.to_owned()),
        }
        let name = match rest {
            [a, b, rest @ ..] if is(a, &[":"]) && is(b, &[":"]) => {
                return self.scan_path(file, module, path, rest);
            }
            [keyword, alias, ..] if is(keyword, &["as"]) => alias.to_string(),
            _ => path.last().cloned().unwrap_or_default(),
        };
        self.references.push(Reference {
            file: file.to_owned(),
            from: ungrouped(module).first().cloned(),
            path: ungrouped(&path).to_vec(),
            part: module.first().cloned(),
            full_path: path,
            name,
        });
        rest
    }
}

fn is(token: &TokenTree, words: &[&str]) -> bool {
    !matches!(token, TokenTree::Group(_)) && words.contains(&token.to_string().as_str())
}

/// Returns whether an attribute limits its item to test builds.
fn requires_test(attribute: &TokenTree) -> bool {
    let text = attribute.to_string().replace(' ', "");
    ["[cfg(test)", "[cfg(doctest)", "[cfg(all(test,"].iter().any(|prefix| text.starts_with(prefix))
}

/// Skips one item. Fields, match arms and statements are not skipped, so the code after them is always checked.
fn skip_item(tokens: &[TokenTree]) -> &[TokenTree] {
    const ITEMS: &[&str] =
        &["mod", "use", "fn", "impl", "struct", "enum", "trait", "type", "const", "static"];
    let keyword = tokens.iter().find(|token| matches!(token, TokenTree::Ident(name) if name != "pub"));
    let end = tokens.iter().position(|token| {
        is(token, &[";"]) || matches!(token, TokenTree::Group(body) if body.delimiter() == Delimiter::Brace)
    });
    match (keyword, end) {
        (Some(keyword), Some(end)) if is(keyword, ITEMS) => &tokens[end + 1..],
        _ => tokens,
    }
}

#[cfg(test)]
mod tests {
    use super::check_crate;

    const ORDER: &str = "high > mid, peer > low";
    const ROOT: &str = "mod high {} mod mid; mod peer {} mod low {} #[cfg(doctest)] mod readme {}
        pub use high::{A, deep::B as Renamed}; pub use crate::{high::C, low::D}; pub use other::External;";

    /// Checks a crate in which `code` is the module `mid::child`.
    fn errors(order: &str, code: &str) -> Vec<String> {
        let files = [("src/lib.rs", ROOT), ("src/mid/mod.rs", "mod child;"), ("src/mid/child.rs", code)];
        let read = |path: &str| files.iter().find(|file| file.0 == path).map(|file| file.1.to_owned());
        Vec::from_iter(check_crate("src", order, &read))
    }

    #[test]
    fn upward_and_sideways_paths_are_reported() {
        for (code, to, path) in [
            ("use crate::high;", "high", "high"),
            ("use crate::peer::*;", "peer", "peer::*"),
            ("use crate::{low::{D, E},\n high::{deep::{self as x}},};", "high", "high::deep"),
            ("use super::super::high::A;", "high", "high::A"),
            ("mod inner { use super::super::super::high::A; }", "high", "high::A"),
            ("use crate::{A, D};", "high", "A"),
            ("use crate::Renamed;", "high", "Renamed"),
            ("fn f() { assert!(crate::low::f::<super::super::C>()); }", "high", "C"),
            ("#[cfg(test)] mod tests {} use crate::A;", "high", "A"),
            ("#[cfg(any(test, loom))] use crate::A;", "high", "A"),
            ("struct S { #[cfg(test)] a: u8, b: crate::A }", "high", "A"),
        ] {
            let expected = format!("src/mid/child.rs: `mid` must not use `{to}` (`crate::{path}`)");
            assert_eq!(errors(ORDER, code), [expected], "{code}");
        }
    }

    #[test]
    fn downward_paths_comments_strings_and_tests_are_allowed() {
        for code in [
            "pub(crate) use crate::{D, External, low::E, mid::F};",
            "use super::high::A; mod inner { use super::super::high::A; }",
            "/// [`crate::high`]\nconst S: &str = \"crate::high\"; // crate::high",
            "#[cfg(test)] mod tests; #[cfg(all(test, not(loom)))] pub(crate) fn f(_: crate::A) {}",
        ] {
            assert_eq!(errors(ORDER, code), [""; 0], "{code}");
        }
    }

    #[test]
    fn the_order_must_list_exactly_the_top_level_modules() {
        let expected = [
            format!("src: module `gone` does not exist; remove it from {}", file!()),
            format!("src: module `peer` has no layer; add it to {}", file!()),
        ];
        assert_eq!(errors("high > mid > low > gone", ""), expected);
    }

    #[test]
    fn code_that_cannot_be_checked_is_reported() {
        for (code, path) in [("use crate::*;", "crate::*"), ("use crate as root;", "crate")] {
            let expected =
                format!("src/mid/child.rs: cannot resolve `{path}`; import from the defining module");
            assert_eq!(errors(ORDER, code), [expected]);
        }
        assert_eq!(errors(ORDER, "mod missing;"), ["src/mid/child/missing.rs: cannot read the module"]);
        assert_eq!(errors(ORDER, "fn f() {").len(), 1);
    }
}
