//! Resolves the public paths of a crate, starting at its root.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::modules::{Binding, Crate, GLOB, Name, Place, ROOT, Read, Target};

/// The items that a crate exports.
pub(crate) struct Surface {
    /// The name of the crate in Rust code.
    pub(crate) name: String,
    /// The public paths of each item.
    pub(crate) paths: Vec<BTreeSet<String>>,
    pub(crate) functions: Vec<Function>,
    /// The root's hidden public modules and re-exports.
    pub(crate) hidden_at_root: Vec<Name>,
}

/// A public free function, an inherent public method, or a method that a public trait declares.
pub(crate) struct Function {
    pub(crate) path: String,
    /// The declared name of the type or trait.
    pub(crate) owner: Option<String>,
    pub(crate) place: Place,
    /// Whether a path without `internal` and without `#[doc(hidden)]` leads to the function.
    pub(crate) is_documented: bool,
}

/// The identity of what a path refers to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Definition {
    Module(usize),
    Item(usize),
    /// An item of another crate, as the crate's name and the item's name. The modules between them may vary.
    Foreign(String, String),
    /// A name in a local module or enum that the parser does not record, such as a variant.
    Member(Box<Definition>, String),
}

/// A public path. A documented path sorts before a hidden one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Export {
    is_hidden: bool,
    path: String,
}

impl Surface {
    /// Reads the surface of the crate `name`, whose root is `file`.
    pub(crate) fn read(name: &str, file: &Path, read: Read<'_>) -> Result<Surface, String> {
        let parsed = Crate::parse(file, read)?;
        let mut resolver = Resolver { parsed: &parsed, following: Vec::new(), exports: BTreeMap::new() };
        resolver.export(ROOT, &Export { is_hidden: false, path: name.to_owned() }, &[]);

        let functions = resolver.functions();
        let paths = |exports: BTreeSet<Export>| exports.into_iter().map(|export| export.path).collect();
        let paths = resolver.exports.into_values().map(paths).collect();
        Ok(Surface { name: name.to_owned(), paths, functions, hidden_at_root: parsed.hidden_at_root })
    }
}

struct Resolver<'a> {
    parsed: &'a Crate,
    /// The imports that are being followed. They are skipped, because imports can form cycles.
    following: Vec<&'a Binding>,
    exports: BTreeMap<Definition, BTreeSet<Export>>,
}

impl<'a> Resolver<'a> {
    /// Records the public names of `module` below the path `at`. `outer` has the modules that lead there.
    fn export(&mut self, module: usize, at: &Export, outer: &[usize]) {
        if outer.contains(&module) {
            return;
        }
        let outer = [outer, &[module]].concat();

        for binding in self.parsed.modules[module].bindings.iter().filter(|binding| binding.is_public) {
            let name = &binding.name;
            let is_hidden = at.is_hidden || name.is_hidden || name.text == "internal";

            for definition in self.follow(module, binding) {
                let mut export = Export { is_hidden, path: at.path.clone() };
                if let Definition::Item(item) = definition {
                    export.is_hidden |= self.parsed.items[item].name.is_hidden;
                }
                if name.text != GLOB {
                    export.path = format!("{}::{}", at.path, name.text);
                    self.exports.entry(definition.clone()).or_default().insert(export.clone());
                }
                if let Definition::Module(inner) = definition {
                    self.export(inner, &export, &outer);
                }
            }
        }
    }

    /// Returns what a binding of `module` refers to. A name can be both a module and a function.
    fn follow(&mut self, module: usize, binding: &'a Binding) -> Vec<Definition> {
        let path = match &binding.target {
            Target::Module(inner) => return vec![Definition::Module(*inner)],
            Target::Item(item) => return vec![Definition::Item(*item)],
            Target::Import(path) | Target::Alias(path) => path,
        };
        if self.following.iter().any(|followed| std::ptr::eq(*followed, binding)) {
            return Vec::new();
        }

        let is_alias = matches!(binding.target, Target::Alias(_));
        let is_reexport = binding.is_public && !is_alias && binding.name.text != GLOB;
        self.following.push(binding);
        let mut found = self.resolve(module, path, is_reexport);
        self.following.pop();

        // Two aliases of `u64` or of `Result` are two types to a reader.
        if is_alias {
            found.retain(|found| !matches!(found, Definition::Foreign(of, _) if !of.starts_with("kseg")));
        }
        found
    }

    /// Resolves `path` in `module`. A re-export sees only the public meanings of the last name.
    fn resolve(&mut self, module: usize, path: &[String], is_reexport: bool) -> Vec<Definition> {
        let Some((name, parents)) = path.split_last() else { return Vec::new() };

        if parents.is_empty() {
            let found = self.look_up(module, name, is_reexport);
            return if found.is_empty() {
                vec![Definition::Foreign(name.clone(), String::new())]
            } else {
                found
            };
        }

        let items = &self.parsed.items;
        let is_function = |found: &_| matches!(found, Definition::Item(item) if items[*item].is_function);
        let parent = self.resolve(module, parents, false).into_iter().find(|found| !is_function(found));
        let parent = parent.unwrap_or_else(|| Definition::Foreign(parents[0].clone(), String::new()));

        let found = match &parent {
            Definition::Module(inner) => self.look_up(*inner, name, is_reexport),
            Definition::Foreign(of, _) => vec![Definition::Foreign(of.clone(), name.clone())],
            Definition::Item(_) | Definition::Member(..) => Vec::new(),
        };
        if found.is_empty() { vec![Definition::Member(Box::new(parent), name.clone())] } else { found }
    }

    /// Returns the meanings of `name` in `module`, from its glob imports if it has no other.
    fn look_up(&mut self, module: usize, name: &str, only_public: bool) -> Vec<Definition> {
        let scope = &self.parsed.modules[module];
        match name {
            "crate" => return vec![Definition::Module(ROOT)],
            "self" => return vec![Definition::Module(module)],
            "super" => return vec![Definition::Module(scope.parent)],
            _ => {}
        }
        let visible = || scope.bindings.iter().filter(|binding| binding.is_public || !only_public);

        let mut found = Vec::new();
        for binding in visible().filter(|binding| binding.name.text == name) {
            found.extend(self.follow(module, binding));
        }
        if !found.is_empty() {
            return found;
        }

        for glob in visible().filter(|binding| binding.name.text == GLOB) {
            for source in self.follow(module, glob) {
                let Definition::Module(source) = source else { continue };
                self.following.push(glob);
                found.extend(self.look_up(source, name, only_public));
                self.following.pop();
            }
        }
        found
    }

    /// Returns the functions of all exported items, ordered by path.
    fn functions(&mut self) -> Vec<Function> {
        let parsed = self.parsed;
        let mut groups: Vec<_> = parsed.items.iter().map(|item| &item.methods).enumerate().collect();
        for block in &parsed.impls {
            let is_type = |found| match found {
                Definition::Item(item) if !parsed.items[item].is_function => Some(item),
                _ => None,
            };
            if let Some(owner) = self.resolve(block.module, &block.of, false).into_iter().find_map(is_type) {
                groups.push((owner, &block.methods));
            }
        }

        let mut functions = Vec::new();
        for (owner, methods) in groups {
            let item = &parsed.items[owner];
            let Some(export) = self.exports.get(&Definition::Item(owner)).and_then(BTreeSet::first) else {
                continue;
            };

            if item.is_function {
                functions.push(Function {
                    path: export.path.clone(),
                    owner: None,
                    place: item.name.place.clone(),
                    is_documented: !export.is_hidden,
                });
            }
            functions.extend(methods.iter().map(|method| Function {
                path: format!("{}::{}", export.path, method.text),
                owner: Some(item.name.text.clone()),
                place: method.place.clone(),
                is_documented: !export.is_hidden && !method.is_hidden,
            }));
        }
        functions.sort_by(|a, b| a.path.cmp(&b.path));
        functions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn functions_are_documented_only_on_a_documented_path() {
        let root = r#"
            mod a;
            pub use a::{Id, T, Tr, open};
            #[doc(hidden)] pub mod internal { pub use crate::a::Inner; }
            mod b { use super::*; impl T { pub fn elsewhere() {} } }
            #[cfg(test)] mod tests;"#;
        let a = r#"
            mod open { pub fn unreachable() {} }
            pub fn open() {}
            pub fn unexported() {}
            pub struct T;
            impl T {
                pub fn shown() {}
                pub(crate) fn private() {}
                #[doc(hidden)] pub fn hidden() {}
                #[cfg(feature = "x")] pub fn optional() {}
                #[cfg(all(test, unix))] pub fn tested() {}
            }
            impl Tr for T { fn declared() {} }
            pub trait Tr { fn declared(); }
            pub struct Inner;
            impl Inner { pub fn new() {} }
            macro_rules! id { ($(#[$m:meta])* $n:ident) => { $(#[$m])* pub struct $n; impl $n { pub fn get() {} } }; }
            id! { #[derive(Debug)] Id }"#;
        let read = |file: &Path| match file.to_str() {
            Some("src/lib.rs") => Ok(root.to_owned()),
            Some("src/a.rs") => Ok(a.to_owned()),
            _ => Err(format!("{} is missing", file.display())),
        };

        let surface = Surface::read("k", Path::new("src/lib.rs"), &read).unwrap();

        let found = surface.functions.iter().map(|f| format!("{} {} {}", f.path, f.is_documented, f.place));
        let expected = [
            "k::Id::get true src/a.rs:17",
            "k::T::elsewhere true src/lib.rs:5",
            "k::T::hidden false src/a.rs:9",
            "k::T::optional true src/a.rs:10",
            "k::T::shown true src/a.rs:7",
            "k::Tr::declared true src/a.rs:14",
            "k::internal::Inner::new false src/a.rs:16",
            "k::open true src/a.rs:3",
        ];
        assert_eq!(found.collect::<Vec<_>>(), expected);
    }
}
