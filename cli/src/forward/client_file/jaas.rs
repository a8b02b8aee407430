//! The value of `sasl.jaas.config`: `MODULE FLAG NAME=VALUE ...;`.
//!
//! Source: Kafka `JaasConfig`, which uses `java.io.StreamTokenizer`.

use std::collections::BTreeMap;

/// The error for a backslash that Java would drop, or turn into a control character.
pub(super) const BACKSLASH: &str = "a backslash would not be sent as it is written; \
    write four backslashes for one, or use sasl.username and sasl.password";
const FORM: &str =
    "expected MODULE required username=\"NAME\" password=\"PASSWORD\"; with each value in quotes";

enum Token {
    /// A word, or the contents of quotes.
    Text(String),
    Equals,
    Semicolon,
}

/// Returns the options of the login module. No error quotes a part of `text`.
pub(super) fn options(text: &str) -> Result<BTreeMap<String, String>, &'static str> {
    let tokens = tokenize(text)?;
    let [Token::Text(_module), Token::Text(_flag), rest @ ..] = &tokens[..] else { return Err(FORM) };

    let mut rest = rest;
    let mut options = BTreeMap::new();
    while let [Token::Text(name), Token::Equals, Token::Text(value), after @ ..] = rest {
        options.insert(name.clone(), value.clone());
        rest = after;
    }

    match rest {
        [] | [Token::Semicolon] => Ok(options),
        [Token::Semicolon, ..] => Err("only a comment that starts with // or /* may follow the semicolon"),
        _ => Err(FORM),
    }
}

fn tokenize(mut text: &str) -> Result<Vec<Token>, &'static str> {
    let is_blank = |character: char| character <= ' ';
    let mut tokens = Vec::new();

    while let Some(first) = text.chars().next() {
        let rest = &text[first.len_utf8()..];
        text = match first {
            _ if is_blank(first) => rest,
            '/' => skip_comment(rest)?,
            '=' | ';' => {
                tokens.push(if first == '=' { Token::Equals } else { Token::Semicolon });
                rest
            }
            '"' | '\'' => {
                let (value, after) = unquote(rest, first)?;
                tokens.push(Token::Text(value));
                after
            }
            _ => {
                let end = text.find(|character| is_blank(character) || "=;/\"'".contains(character));
                let (word, after) = text.split_at(end.unwrap_or(text.len()));
                let is_value = matches!(tokens.last(), Some(Token::Equals));
                if is_value && after.starts_with('/') {
                    return Err("a slash outside quotes starts a comment; put the value in quotes");
                }
                tokens.push(Token::Text(word.to_owned()));
                after
            }
        };
    }
    Ok(tokens)
}

/// Returns the text after a comment. `text` follows its first slash, which alone comments out the rest of the line.
fn skip_comment(text: &str) -> Result<&str, &'static str> {
    match text.strip_prefix('*') {
        Some(comment) => Ok(comment.split_once("*/").ok_or("a comment is not closed with */")?.1),
        None => Ok(text.split_once(['\n', '\r']).map_or("", |(_, after)| after)),
    }
}

/// Returns the value before the closing `quote`, and the text after it.
fn unquote(text: &str, quote: char) -> Result<(String, &str), &'static str> {
    let mut value = String::new();
    let mut characters = text.chars();

    loop {
        match characters.next().ok_or("a quote is not closed")? {
            '\\' => match characters.next() {
                Some(escaped @ ('\\' | '"' | '\'')) => value.push(escaped),
                _ => return Err(BACKSLASH),
            },
            // These come from an escape of the properties file, such as the `\t` in `a\top`.
            '\t' | '\n' | '\r' | '\x0c' => return Err(BACKSLASH),
            character if character == quote => return Ok((value, characters.as_str())),
            character => value.push(character),
        }
    }
}
