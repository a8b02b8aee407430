//! Checks that `kafka` reaches `embedded` only through its hooks.
//!
//! Methods are matched by name, so a name that `kafka` also defines is not checked.

use std::collections::BTreeSet;

use proc_macro2::{Delimiter, TokenTree};

use super::{Reference, is};

const BASE: &str = "kafka";

/// The part that extends the base, and the module through which the base may use it.
const INTERFACE: [&str; 2] = ["embedded", "hooks"];

/// The field in which the types of the base keep the state of `embedded`. The base must not look into it.
const OPAQUE_FIELD: &str = "store";

/// The definitions and uses that connect the parts without a path.
#[derive(Default)]
pub(super) struct Parts {
    base_functions: BTreeSet<String>,
    /// The file and name of each method call in the base.
    calls: BTreeSet<(String, String)>,
    /// The file and name of each field that the base looks into.
    fields: BTreeSet<(String, String)>,
    methods: Vec<Method>,
}

/// A visible inherent method that is defined outside the base.
struct Method {
    file: String,
    part: String,
    owner: String,
    name: String,
}

impl Parts {
    /// Records the definition or use at the start of `tokens`.
    pub(super) fn note(&mut self, file: &str, module: &[String], tokens: &[TokenTree]) {
        let Some(part) = module.first() else { return };
        match tokens {
            [keyword, item @ ..] if part != BASE && is(keyword, &["impl"]) => {
                self.note_impl(file, part, item)
            }
            _ if part != BASE => {}
            [keyword, name, ..] if is(keyword, &["fn"]) => {
                self.base_functions.insert(name.to_string());
            }
            [dot, name, next, ..] if is(dot, &["."]) && is(next, &["."]) => {
                self.fields.insert((file.to_owned(), name.to_string()));
            }
            [dot, name, next, ..]
                if is(dot, &["."]) && (is_group(next, Delimiter::Parenthesis) || is(next, &[":"])) =>
            {
                self.calls.insert((file.to_owned(), name.to_string()));
            }
            [TokenTree::Ident(owner), a, b, name, ..]
                if is(a, &[":"]) && is(b, &[":"]) && owner.to_string().starts_with(char::is_uppercase) =>
            {
                self.calls.insert((file.to_owned(), name.to_string()));
            }
            _ => {}
        }
    }

    fn note_impl(&mut self, file: &str, part: &str, item: &[TokenTree]) {
        let Some(end) = item.iter().position(|token| is_group(token, Delimiter::Brace)) else { return };
        let (header, [TokenTree::Group(body), ..]) = item.split_at(end) else { return };

        // The methods of a trait have no `pub`.
        let body = Vec::from_iter(body.stream());
        for method in body.split(|token| is_group(token, Delimiter::Brace)) {
            let visible = method.iter().skip_while(|token| !is(token, &["pub"]));
            let Some(name) = visible.skip_while(|token| !is(token, &["fn"])).nth(1) else { continue };
            self.methods.extend(header.iter().map(|owner| Method {
                file: file.to_owned(),
                part: part.to_owned(),
                owner: owner.to_string(),
                name: name.to_string(),
            }));
        }
    }

    /// Returns the uses that bypass an interface.
    pub(super) fn violations(&self, references: &[Reference]) -> Vec<String> {
        let mut found = Vec::new();
        let [part, module] = INTERFACE;
        let mut report = |file: &str, what: &str| {
            found.push(format!("{file}: `{BASE}` must use `{part}` through `{part}::{module}` (`{what}`)"));
        };

        for reference in references.iter().filter(|reference| reference.part.as_deref() == Some(BASE)) {
            let path = defining_path(reference, references);
            let is_in_interface = path.iter().take(2).eq(INTERFACE);
            if path.first().is_some_and(|first| first == part) && !is_in_interface {
                report(&reference.file, &path.join("::"));
            }
        }

        for Method { file, owner, name, .. } in self.methods.iter().filter(|method| method.part == part) {
            if is_imported_from_base(file, owner, references) && !self.base_functions.contains(name) {
                for (file, _) in self.calls.iter().filter(|(_, called)| called == name) {
                    report(file, &format!("{owner}::{name}"));
                }
            }
        }

        for (file, field) in self.fields.iter().filter(|(_, field)| field == OPAQUE_FIELD) {
            report(file, &format!(".{field}."));
        }
        found
    }
}

/// Returns the path of `reference`, or that of the crate root's re-export with which it starts.
fn defining_path<'r>(reference: &'r Reference, all: &'r [Reference]) -> &'r [String] {
    let mut exports = all.iter().filter(|export| export.part.is_none());
    let export = exports.find(|export| reference.full_path.first() == Some(&export.name));
    &export.unwrap_or(reference).full_path
}

fn is_imported_from_base(file: &str, name: &str, all: &[Reference]) -> bool {
    let mut imports = all.iter().filter(|import| import.name == name && import.file == file);
    imports.any(|import| defining_path(import, all).first().is_some_and(|first| first == BASE))
}

fn is_group(token: &TokenTree, delimiter: Delimiter) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == delimiter)
}

#[cfg(test)]
mod tests {
    use super::super::check_crate;

    /// Checks a crate in which `code` is the module `kafka::log`.
    fn errors(code: &str) -> Vec<String> {
        let root = "mod kafka { mod log; } pub use embedded::log::Tail;
            mod embedded { mod hooks {} mod log { use crate::kafka::log::Log;
                impl Log { fn len() {} pub(crate) fn push() {} } impl Tail { pub fn size() {} } } }";
        let read = |path: &str| Some(if path == "src/lib.rs" { root } else { code }.to_owned());
        Vec::from_iter(check_crate("src", "log", &read))
    }

    #[test]
    fn paths_methods_and_fields_that_bypass_an_interface_are_reported() {
        for (code, rule) in [
            ("use crate::embedded::{hooks, log};", "`embedded` through `embedded::hooks` (`embedded::log`)"),
            ("use crate::Tail;", "`embedded` through `embedded::hooks` (`embedded::log::Tail`)"),
            ("fn f() { log.push(); }", "`embedded` through `embedded::hooks` (`Log::push`)"),
            ("fn f() { logs.map(Log::push); }", "`embedded` through `embedded::hooks` (`Log::push`)"),
            ("fn f() { log.store.tail.size(); }", "`embedded` through `embedded::hooks` (`.store.`)"),
        ] {
            assert_eq!(errors(code), [format!("src/kafka/log.rs: `kafka` must use {rule}")], "{code}");
        }
    }

    #[test]
    fn interfaces_and_unrelated_methods_are_allowed() {
        let code = "use crate::embedded::hooks;
            fn f() { hooks::push(log); hooks::tail(log).size(); list.len(); flag.store(true); }";
        assert_eq!(errors(code), [""; 0]);
    }
}
