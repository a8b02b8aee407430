//! The file of `--command-config`. It has librdkafka's settings, or the common ones of Kafka's Java tools.

mod jaas;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use kseg_format::metadata_files::{Property, parse_property_text};

use crate::error::{Error, Result};
use crate::stderr::errln;
use crate::ui;

const SIZE_MAX: u64 = 1 << 20;

/// Reads the file, which may be a pipe. No error quotes a value.
pub(super) fn read(path: &Path) -> Result<BTreeMap<String, String>> {
    let usage =
        |cause: String| Error::Usage(format!("--command-config {}: {}", ui::path(path), ui::escape(cause)));
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(SIZE_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| usage(error.to_string()))? as u64 > SIZE_MAX {
        return Err(usage("the file is larger than 1 MiB".to_owned()));
    }
    let text = String::from_utf8(bytes).map_err(|_| usage("the file is not UTF-8".to_owned()))?;
    let entries = parse_property_text(text.trim_start_matches('\u{feff}'), is_credential);

    for warning in entries.iter().filter_map(ambiguity) {
        errln!("kseg: warning: --command-config {}: {}", ui::path(path), ui::escape(warning));
    }
    translate(entries).map_err(usage)
}

/// Returns whether the value of `key` is taken as it is written, without Java's escapes.
fn is_credential(key: &str) -> bool {
    [".username", ".password", ".passphrase", ".secret"].iter().any(|end| key.ends_with(end))
}

/// Returns a warning if the author of a credential may have escaped it for Java.
fn ambiguity(Property { key, raw_value, line, .. }: &Property) -> Option<String> {
    let is_ambiguous = is_credential(key) && raw_value.contains('\\') && !has_stray_backslash(raw_value);
    is_ambiguous
        .then(|| format!("line {line}: each backslash in {key} is used as it is written, and is no escape"))
}

/// Returns whether `raw` has a backslash that no writer of Java properties would have put there.
fn has_stray_backslash(raw: &str) -> bool {
    let mut rest = raw;
    while let Some((_, after)) = rest.split_once('\\') {
        let digits = after.strip_prefix('u').and_then(|digits| digits.get(..4));
        let is_unit = digits.is_some_and(|digits| digits.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let is_escape = after.starts_with(['\\', '=', ':', '#', '!', ' ', '"', '\'', 't', 'n', 'r', 'f']);
        if !is_unit && !is_escape {
            // A backslash at the end continues the line.
            return !after.is_empty();
        }
        rest = &after[1..];
    }
    false
}

/// Fails unless `entry` has the name of a setting and a value.
fn check(Property { key, value, line, .. }: &Property) -> Result<(), String> {
    let is_name = key.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_'));
    if is_name && !value.is_empty() {
        return Ok(());
    }

    // Any other line may be a password, or the rest of a longer value.
    Err(match is_name && ["sasl.", "ssl.", "security."].iter().any(|start| key.starts_with(start)) {
        true => format!("line {line}: {key} has no value"),
        false => format!(
            "line {line} is not NAME=VALUE; a value that continues on the next line needs a backslash, and a password cannot continue"
        ),
    })
}

/// Fails if an unfinished JAAS value ends at a backslash that was meant to continue the line.
fn check_continuation(Property { key, raw_value, line, .. }: &Property) -> Result<(), String> {
    let is_unfinished = |before: &str| !before.trim_end().ends_with(';');
    if raw_value.ends_with([' ', '\t']) && raw_value.trim_end().strip_suffix('\\').is_some_and(is_unfinished)
    {
        return Err(format!(
            "line {line}: {key}: a space or tab follows a backslash, so the value does not continue on the next line; remove the space or tab"
        ));
    }
    Ok(())
}

/// Returns librdkafka's settings for the login in a `sasl.jaas.config`.
fn login(entry: &Property) -> Result<Vec<(String, String)>, String> {
    let invalid = |cause| format!("line {}: sasl.jaas.config: {cause}", entry.line);
    if has_stray_backslash(&entry.raw_value) {
        return Err(invalid(jaas::BACKSLASH));
    }

    let mut options = jaas::options(&entry.value).map_err(invalid)?;
    options.retain(|name, _| name == "username" || name == "password");
    Ok(options.into_iter().map(|(name, value)| (format!("sasl.{name}"), value)).collect())
}

fn translate(entries: Vec<Property>) -> Result<BTreeMap<String, String>, String> {
    // The last entry for a key applies.
    let mut entries = BTreeMap::from_iter(entries.into_iter().map(|entry| (entry.key.clone(), entry)));
    if let Some(algorithm) =
        entries.get_mut("ssl.endpoint.identification.algorithm").filter(|entry| entry.value.is_empty())
    {
        "none".clone_into(&mut algorithm.value);
    }
    // This comes first, because the lines after a broken continuation are not valid entries.
    entries.get("sasl.jaas.config").map_or(Ok(()), check_continuation)?;
    entries.values().try_for_each(check)?;

    let jaas = entries.remove("sasl.jaas.config");
    let mut settings = BTreeMap::new();
    for (key, Property { mut value, .. }) in entries {
        if !key.ends_with("password") {
            value.truncate(value.trim_end().len());
        }
        settings.insert(key, value);
    }

    if let Some(jaas) = jaas {
        settings.extend(login(&jaas)?);
        if !settings.contains_key("sasl.password") {
            return Err(format!(
                "line {}: sasl.jaas.config has no password; check for a comment or a missing backslash at the end of a line. \
                 For other logins, use --token-command or librdkafka's settings",
                jaas.line
            ));
        }
    }

    // These two are dropped below. A default takes their place, so that the settings still ask for TLS.
    if settings.contains_key("ssl.truststore.type") || settings.contains_key("ssl.keystore.type") {
        settings.entry("enable.ssl.certificate.verification".to_owned()).or_insert("true".to_owned());
    }
    let is_pem = settings.remove("ssl.truststore.type").is_some_and(|kind| kind == "PEM");
    for (java, own) in
        [("ssl.truststore.location", "ssl.ca.location"), ("ssl.truststore.certificates", "ssl.ca.pem")]
    {
        match settings.remove(java) {
            Some(value) if is_pem => _ = settings.insert(own.to_owned(), value),
            Some(_) => return Err(format!("{java}: export the certificates as PEM, and set {own}")),
            None => {}
        }
    }
    // The keystore of librdkafka is always PKCS #12.
    settings.retain(|key, value| (key.as_str(), value.as_str()) != ("ssl.keystore.type", "PKCS12"));
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
        translate(parse_property_text(text, is_credential))
    }

    fn parse_jaas(options: &str) -> Result<BTreeMap<String, String>, String> {
        parse(&format!("client.id=a\nsasl.jaas.config=org.example.PlainLoginModule required {options}"))
    }

    #[test]
    fn an_error_names_the_line_and_never_a_password() {
        for (text, expected) in [
            ("client.id=a\n\nsasl.username=\n", "line 3: sasl.username has no value"),
            ("# login\r\nsasl.password=a\r\nswordfish\r\n", "line 3 is not NAME=VALUE"),
            ("sasl.password=a\\\n  swordfish\n", "line 2 is not NAME=VALUE"),
            ("Swordfish==", "line 1 is not NAME=VALUE"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(expected) && !error.contains("wordfish"), "{error}");
        }
    }

    #[test]
    fn a_credential_is_taken_as_it_is_written() {
        let values = [r"x7\q2k", r"x7\äk", r"CORP\tom", r"a\\b", r"\u0041", r"end\", "ä€🦀", "=a#b:\"c\" !d"];
        for key in ["sasl.username", "sasl.password", "ssl.key.password", "sasl.oauthbearer.client.secret"] {
            for value in values {
                let settings = parse(&format!("{key}={value}\r\nsecurity.protocol=SASL_SSL\r\n")).unwrap();
                assert_eq!((&*settings[key], &*settings["security.protocol"]), (value, "SASL_SSL"));
            }
        }
    }

    #[test]
    fn a_credential_that_looks_escaped_causes_a_warning() {
        for (value, is_ambiguous) in
            [(r"a\\b", true), (r"a\=", true), (r"\u00e4", true), (r"a\", true), (r"a\q", false), ("a", false)]
        {
            let entries = parse_property_text(&format!("sasl.password={value}"), is_credential);
            assert_eq!(ambiguity(&entries[0]).is_some(), is_ambiguous, "{value}");
        }
    }

    #[test]
    fn other_values_have_the_escapes_of_java() {
        let settings = parse("ssl.ca.pem=a\\n\\\n  b\nssl.key.location=/🦀/a\\:b \n").unwrap();
        assert_eq!((&*settings["ssl.ca.pem"], &*settings["ssl.key.location"]), ("a\nb", "/🦀/a:b"));
    }

    #[test]
    fn a_jaas_line_gives_the_login_that_java_would_send() {
        for (options, password) in [
            (r#"username="app" password="new"; // password="old""#, "new"),
            (r#"username="app" password="new" /* username="b" password="old" */;"#, "new"),
            (r#"/* password="old" */ username=app // password="old"\n password=new;"#, "new"),
            (r#"username='app' password="new" note="password=old" old.password="old";"#, "new"),
            ("\\\n  username = \"app\" \\\r\n  password = \"a//b/*c*/;d='e' \"", "a//b/*c*/;d='e' "),
            (r#"username\=\"app\" password\=\"a\#b\";"#, "a#b"),
            (r#"username="app" password="a\\\\b\\"c";"#, r#"a\b"c"#),
            (r#"username="app" password='a\\\\b';"#, r"a\b"),
            (r#"username="app" password="ä🦀\u00e4";"#, "ä🦀ä"),
        ] {
            let settings = parse_jaas(options).unwrap();
            assert_eq!(
                (&*settings["sasl.username"], &*settings["sasl.password"]),
                ("app", password),
                "{options}"
            );
        }
    }

    #[test]
    fn a_jaas_line_that_would_change_the_password_is_refused() {
        for (options, cause) in [
            (r#"password="sword\qfish";"#, "backslash"),
            (r#"password="sword\fish";"#, "backslash"),
            (r#"password="sword\\fish";"#, "backslash"),
            (r#"password="sword\ufish";"#, "backslash"),
            ("\\ \n username=\"app\" \\\n password=\"swordfish\";", "follows a backslash"),
            ("\\\n username=\"app\" \\\t\r\n password=\"swordfish\";", "follows a backslash"),
            ("\n password=\"swordfish\";", "missing backslash"),
            ("password=sword/fish;", "in quotes"),
            ("password=swordfish==;", "in quotes"),
            (r#"password="sword"fish";"#, "not closed"),
            (r#"password="swordfish" /* old"#, "not closed"),
            (r#"password="new"; # password="swordfish""#, "follow the semicolon"),
            (r#"username="app"; // password="swordfish""#, "no password"),
        ] {
            let error = parse_jaas(options).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(cause), "{options}: {error}");
            assert!(!error.replace("password", "").contains("sword"), "{error}");
        }
    }

    #[test]
    fn the_type_of_a_store_alone_still_asks_for_tls() {
        for text in ["ssl.truststore.type=PEM", "ssl.keystore.type=PKCS12"] {
            let expected = [("enable.ssl.certificate.verification".to_owned(), "true".to_owned())];
            assert_eq!(parse(text), Ok(expected.into()));
        }
    }
}
