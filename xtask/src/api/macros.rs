//! Expands a `macro_rules!` macro far enough to see the types and functions that it declares.
//!
//! The expansion omits repetitions, and replaces every variable with the first identifier of the call. That is exact for
//! the names in a macro that declares one type, which is the only kind that the libraries have.

use proc_macro2::{Group, Ident, TokenStream, TokenTree};

/// Expands the last of a macro's `rules` for a call with `arguments`.
pub(super) fn expand(rules: TokenStream, arguments: TokenStream) -> TokenStream {
    let name = arguments.into_iter().find_map(|token| match token {
        TokenTree::Ident(name) => Some(name),
        _ => None,
    });
    let groups = rules.into_iter().filter_map(|token| match token {
        TokenTree::Group(group) => Some(group.stream()),
        _ => None,
    });

    substitute(groups.last().unwrap_or_default(), name.as_ref())
}

fn substitute(body: TokenStream, name: Option<&Ident>) -> TokenStream {
    let mut expanded = Vec::new();
    let mut tokens = body.into_iter();
    while let Some(token) = tokens.next() {
        match token {
            TokenTree::Punct(punct) if punct.as_char() == '$' => match tokens.next() {
                Some(TokenTree::Ident(variable)) => expanded.push(name.cloned().unwrap_or(variable).into()),
                _ => _ = tokens.find(ends_repetition),
            },
            TokenTree::Group(group) => {
                expanded.push(Group::new(group.delimiter(), substitute(group.stream(), name)).into());
            }
            token => expanded.push(token),
        }
    }
    expanded.into_iter().collect()
}

fn ends_repetition(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Punct(punct) if matches!(punct.as_char(), '*' | '+' | '?'))
}
