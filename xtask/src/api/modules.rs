//! The modules of a crate and the names that each declares, parsed from the source.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use syn::{Attribute, Ident, ImplItem, TraitItem, Type, UseTree, Visibility};

use super::attributes::{is_compiled, is_hidden};
use super::macros;

/// A function that returns the text of a source file.
pub(super) type Read<'a> = &'a dyn Fn(&Path) -> Result<String, String>;

/// The index of the crate root in [`Crate::modules`].
pub(super) const ROOT: usize = 0;

/// The name under which a module stores its glob imports.
pub(super) const GLOB: &str = "*";

/// A line of a source file.
#[derive(Clone)]
pub(crate) struct Place {
    file: PathBuf,
    line: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.file.display(), self.line)
    }
}

/// The declarations of a crate, with unresolved paths.
#[derive(Default)]
pub(super) struct Crate {
    pub(super) modules: Vec<Module>,
    pub(super) items: Vec<Item>,
    pub(super) impls: Vec<Impl>,
    /// The root's hidden public modules and re-exports, in any configuration.
    pub(super) hidden_at_root: Vec<Name>,
}

pub(super) struct Module {
    pub(super) parent: usize,
    pub(super) bindings: Vec<Binding>,
}

/// A name where it is declared or imported.
#[derive(Clone)]
pub(crate) struct Name {
    pub(crate) text: String,
    pub(crate) place: Place,
    pub(super) is_hidden: bool,
}

/// A name in a module, and what it refers to.
pub(super) struct Binding {
    pub(super) name: Name,
    pub(super) is_public: bool,
    pub(super) target: Target,
}

pub(super) enum Target {
    Module(usize),
    Item(usize),
    Import(Vec<String>),
    Alias(Vec<String>),
}

/// A declaration other than a module.
pub(super) struct Item {
    pub(super) name: Name,
    pub(super) is_function: bool,
    /// The methods of a trait.
    pub(super) methods: Vec<Name>,
}

/// An inherent `impl` block with its public functions.
pub(super) struct Impl {
    pub(super) module: usize,
    pub(super) of: Vec<String>,
    pub(super) methods: Vec<Name>,
}

/// The module that is being parsed.
#[derive(Clone, Copy)]
struct Scope<'a> {
    module: usize,
    file: &'a Path,
    /// The directory with the files of its submodules.
    dir: &'a Path,
    read: Read<'a>,
}

impl Scope<'_> {
    fn name(&self, ident: &Ident, attributes: &[Attribute]) -> Name {
        let place = Place { file: self.file.to_owned(), line: ident.span().start().line };
        Name { text: ident.to_string(), place, is_hidden: is_hidden(attributes) }
    }
}

impl Crate {
    /// Parses the crate whose root is `file`.
    pub(super) fn parse(file: &Path, read: Read<'_>) -> Result<Crate, String> {
        let mut parsed = Crate::default();
        parsed.modules.push(Module { parent: ROOT, bindings: Vec::new() });

        let scope = Scope { module: ROOT, file, dir: file.parent().unwrap_or(file), read };
        parsed.add_file(scope, &read(file)?)?;
        Ok(parsed)
    }

    fn add_file(&mut self, scope: Scope<'_>, text: &str) -> Result<(), String> {
        let file = syn::parse_file(text).map_err(|error| located(scope, &error))?;
        if is_compiled(&file.attrs) { self.add_items(scope, &file.items) } else { Ok(()) }
    }

    fn add_items(&mut self, scope: Scope<'_>, items: &[syn::Item]) -> Result<(), String> {
        let mut macros = BTreeMap::new();
        for item in items {
            match item {
                syn::Item::Mod(item) => self.add_module(scope, item)?,
                syn::Item::Use(item) => self.add_imports(scope, item, &item.tree, Vec::new()),
                syn::Item::Impl(item) => self.add_impl(scope, item),
                syn::Item::Macro(syn::ItemMacro { ident: Some(name), mac, .. }) => {
                    macros.insert(name, &mac.tokens);
                }
                syn::Item::Macro(call) if is_compiled(&call.attrs) => {
                    let Some(&rules) = call.mac.path.get_ident().and_then(|name| macros.get(name)) else {
                        continue;
                    };
                    let expanded = macros::expand(rules.clone(), call.mac.tokens.clone());
                    let file = syn::parse2::<syn::File>(expanded).map_err(|error| located(scope, &error))?;
                    self.add_items(scope, &file.items)?;
                }
                item => self.add_declaration(scope, item),
            }
        }
        Ok(())
    }

    fn add_module(&mut self, scope: Scope<'_>, item: &syn::ItemMod) -> Result<(), String> {
        let name = scope.name(&item.ident, &item.attrs);
        self.note_if_hidden_at_root(scope, &name, &item.vis);
        if !is_compiled(&item.attrs) {
            return Ok(());
        }

        let module = self.modules.len();
        let dir = scope.dir.join(&name.text);
        self.modules.push(Module { parent: scope.module, bindings: Vec::new() });
        self.bind(scope, name, &item.vis, Target::Module(module));

        if let Some((_, items)) = &item.content {
            return self.add_items(Scope { module, dir: &dir, ..scope }, items);
        }
        let read = |file: PathBuf| (scope.read)(&file).map(|text| (file, text));
        let (file, text) = read(dir.join("mod.rs")).or_else(|_| read(dir.with_extension("rs")))?;
        self.add_file(Scope { module, file: &file, dir: &dir, ..scope }, &text)
    }

    fn add_imports(&mut self, scope: Scope<'_>, item: &syn::ItemUse, tree: &UseTree, mut path: Vec<String>) {
        let name = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_imports(scope, item, &step.tree, path);
            }
            UseTree::Group(group) => {
                for tree in &group.items {
                    self.add_imports(scope, item, tree, path.clone());
                }
                return;
            }
            UseTree::Name(leaf) => {
                if leaf.ident != "self" {
                    path.push(leaf.ident.to_string());
                }
                Name {
                    text: path.last().cloned().unwrap_or_default(),
                    ..scope.name(&leaf.ident, &item.attrs)
                }
            }
            UseTree::Rename(leaf) => {
                if leaf.ident != "self" {
                    path.push(leaf.ident.to_string());
                }
                scope.name(&leaf.rename, &item.attrs)
            }
            UseTree::Glob(glob) => {
                let star = Ident::new("_", glob.star_token.span);
                Name { text: GLOB.to_owned(), ..scope.name(&star, &item.attrs) }
            }
        };

        self.note_if_hidden_at_root(scope, &name, &item.vis);
        if is_compiled(&item.attrs) {
            self.bind(scope, name, &item.vis, Target::Import(path));
        }
    }

    fn add_impl(&mut self, scope: Scope<'_>, block: &syn::ItemImpl) {
        let Some(of) = path_of(&block.self_ty) else { return };
        if block.trait_.is_some() || !is_compiled(&block.attrs) {
            return;
        }

        let mut methods = Vec::new();
        for item in &block.items {
            if let ImplItem::Fn(method) = item
                && is_public(&method.vis)
                && is_compiled(&method.attrs)
            {
                let mut name = scope.name(&method.sig.ident, &method.attrs);
                name.is_hidden |= is_hidden(&block.attrs);
                methods.push(name);
            }
        }
        self.impls.push(Impl { module: scope.module, of, methods });
    }

    fn add_declaration(&mut self, scope: Scope<'_>, item: &syn::Item) {
        let (ident, attributes, visibility) = match item {
            syn::Item::Const(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Enum(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Fn(item) => (&item.sig.ident, &item.attrs, &item.vis),
            syn::Item::Static(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Struct(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Trait(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Type(item) => (&item.ident, &item.attrs, &item.vis),
            syn::Item::Union(item) => (&item.ident, &item.attrs, &item.vis),
            _ => return,
        };
        if !is_compiled(attributes) {
            return;
        }
        let name = scope.name(ident, attributes);

        if let syn::Item::Type(alias) = item
            && let Some(path) = path_of(&alias.ty)
        {
            self.bind(scope, name.clone(), visibility, Target::Alias(path));
        }

        let mut methods = Vec::new();
        if let syn::Item::Trait(declared) = item {
            for item in &declared.items {
                if let TraitItem::Fn(method) = item
                    && is_compiled(&method.attrs)
                {
                    methods.push(scope.name(&method.sig.ident, &method.attrs));
                }
            }
        }

        self.bind(scope, name.clone(), visibility, Target::Item(self.items.len()));
        self.items.push(Item { name, is_function: matches!(item, syn::Item::Fn(_)), methods });
    }

    fn bind(&mut self, scope: Scope<'_>, name: Name, visibility: &Visibility, target: Target) {
        self.modules[scope.module].bindings.push(Binding { name, is_public: is_public(visibility), target });
    }

    fn note_if_hidden_at_root(&mut self, scope: Scope<'_>, name: &Name, visibility: &Visibility) {
        if scope.module == ROOT && name.is_hidden && is_public(visibility) {
            self.hidden_at_root.push(name.clone());
        }
    }
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Returns the path of a named type or of a trait object's trait, without generic arguments.
fn path_of(named: &Type) -> Option<Vec<String>> {
    let path = match named {
        Type::Path(named) => &named.path,
        Type::TraitObject(object) => match object.bounds.first()? {
            syn::TypeParamBound::Trait(bound) => &bound.path,
            _ => return None,
        },
        _ => return None,
    };
    Some(path.segments.iter().map(|segment| segment.ident.to_string()).collect())
}

fn located(scope: Scope<'_>, error: &syn::Error) -> String {
    format!("{}:{}: {error}", scope.file.display(), error.span().start().line)
}
