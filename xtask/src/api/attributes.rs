//! Evaluates `cfg`, `cfg_attr` and `doc(hidden)` as rustdoc does on Linux with all features.

use syn::punctuated::Punctuated;
use syn::{Attribute, Expr, ExprLit, Lit, Meta, Token};

/// Returns whether the item with these attributes is compiled.
pub(super) fn is_compiled(attributes: &[Attribute]) -> bool {
    let conditions = attributes.iter().filter(|attribute| attribute.path().is_ident("cfg"));
    conditions.flat_map(|attribute| arguments(&attribute.meta)).all(|condition| holds(&condition))
}

/// Returns whether rustdoc hides the item with these attributes.
pub(super) fn is_hidden(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| hides(&attribute.meta))
}

fn hides(attribute: &Meta) -> bool {
    match (name(attribute).as_str(), arguments(attribute).as_slice()) {
        ("doc", arguments) => arguments.iter().any(|argument| argument.path().is_ident("hidden")),
        ("cfg_attr", [condition, attributes @ ..]) => holds(condition) && attributes.iter().any(hides),
        _ => false,
    }
}

fn holds(condition: &Meta) -> bool {
    match name(condition).as_str() {
        "all" => arguments(condition).iter().all(holds),
        "any" => arguments(condition).iter().any(holds),
        "not" => !arguments(condition).iter().all(holds),
        "feature" | "doc" | "unix" | "uring" => true,
        "target_os" => value(condition).is_some_and(|system| system == "linux"),
        _ => false,
    }
}

fn name(meta: &Meta) -> String {
    meta.path().get_ident().map(ToString::to_string).unwrap_or_default()
}

fn arguments(meta: &Meta) -> Vec<Meta> {
    let Meta::List(list) = meta else { return Vec::new() };
    list.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated).into_iter().flatten().collect()
}

fn value(meta: &Meta) -> Option<String> {
    match &meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(text), .. }) => Some(text.value()),
        _ => None,
    }
}
