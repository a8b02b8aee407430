//! Compares responses and directories, and reports the path of each difference.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::{Map, Value};

use super::differences::JVM_ARTIFACTS;
use crate::replay::is_cut_file;

/// The parts of a response to compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// Everything.
    Whole,
    /// Everything except producers, snapshots, transactions and values derived from them.
    WithoutProducers,
}

/// The comparison rules for one scenario. Row numbers refer to `kafka/differences.md`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub(crate) view: View,
    /// Compare only the length of open or deleted indexes, because Kafka leaves stale entries in them (row
    /// 15).
    pub(crate) stale_entries: bool,
    /// Compare each `.log` that Kafka deleted with the `.cut` file that kseg saved (row 3).
    pub(crate) cut_files: bool,
    /// Ignore trailing zeros in open or deleted `.log` files, because the backend preallocates space (row
    /// 29).
    pub(crate) trailing_zeros: bool,
    /// Allow for side effects of Kafka's lookups: a watermark in an offset gap moves to the next batch (row
    /// 6), and a committed read may list aborted transactions past its end (row 32).
    pub(crate) lookups: bool,
}

impl Rules {
    /// Returns whether the file is excluded from the comparison.
    fn leaves_out(self, name: &str) -> bool {
        let bare = name.strip_suffix(".deleted").unwrap_or(name);
        let producers = bare.ends_with(".snapshot") || bare.ends_with(".txnindex");
        is_cut_file(name)
            || (producers && self.view == View::WithoutProducers)
            || (self.cut_files && name.ends_with(".deleted"))
    }

    /// Returns whether only the file's length is compared.
    fn only_length(self, name: &str, open: bool) -> bool {
        let deleted = name.strip_suffix(".deleted");
        let bare = deleted.unwrap_or(name);
        self.stale_entries
            && (open || deleted.is_some())
            && (bare.ends_with(".index") || bare.ends_with(".timeindex"))
    }

    /// Returns whether the file's trailing zeros are ignored.
    fn without_zeros(self, name: &str, open: bool) -> bool {
        self.trailing_zeros && (name.ends_with(".log.deleted") || (open && name.ends_with(".log")))
    }
}

/// Returns the differences between two responses to `op`, ignoring error messages. `open` is whether the log
/// is open.
pub(crate) fn answers(op: &str, kafka: &Value, kseg: &Value, rules: Rules, open: bool) -> Vec<String> {
    let mut found = Vec::new();
    match (kafka.get("error"), kseg.get("error")) {
        (Some(theirs), Some(ours)) => {
            if theirs != ours && !is_jvm_artifact(theirs) {
                found.push(format!("error: Kafka {theirs}, kseg {ours} ({})", text(kseg.get("message"))));
            }
        }
        (Some(theirs), None) => found.push(format!(
            "Kafka fails: {theirs} ({}), kseg answers {}",
            text(kafka.get("message")),
            short(kseg)
        )),
        (None, Some(ours)) => found.push(format!(
            "kseg fails: {ours} ({}), Kafka answers {}",
            text(kseg.get("message")),
            short(kafka)
        )),
        (None, None) => {
            let theirs = seen(op, &kafka["ok"], rules, open);
            let mut ours = seen(op, &kseg["ok"], rules, open);
            if op == "files" {
                ignore_trailing_zeros(&theirs, &mut ours, |name| rules.without_zeros(name, open));
            }
            values("", &theirs, &ours, &mut found);
        }
    }
    found
}

/// Returns whether the error class is a JVM artifact, which matches any kseg error.
fn is_jvm_artifact(class: &Value) -> bool {
    class.as_str().is_some_and(|c| JVM_ARTIFACTS.contains(&c))
}

fn text(value: Option<&Value>) -> &str {
    value.and_then(Value::as_str).unwrap_or_default()
}

/// Returns the comparable part of a response. A file list becomes an object keyed by file name.
fn seen(op: &str, ok: &Value, rules: Rules, open: bool) -> Value {
    let mut ok = ok.clone();
    if let Some(fields) = ok.as_object_mut() {
        // `Scenario::play` compares these bytes when it builds the batch.
        fields.remove("given");
        if rules.view == View::WithoutProducers {
            for name in ["producers", "firstUnstable", "lastStable", "aborted"] {
                fields.remove(name);
            }
            if let Some(segments) = fields.get_mut("segments").and_then(Value::as_array_mut) {
                segments.iter_mut().filter_map(Value::as_object_mut).for_each(|s| {
                    s.remove("aborted");
                });
            }
        }
    }
    if op == "files"
        && let Some(files) = ok.as_array()
    {
        let mut kept = Map::new();
        for file in files {
            let name = text(file.get("file"));
            if rules.leaves_out(name) {
                continue;
            }
            let mut file = file.clone();
            if rules.only_length(name, open) {
                file["crc32c"] = Value::Null;
            }
            kept.insert(name.to_owned(), file);
        }
        return Value::Object(kept);
    }
    ok
}

/// Replaces each kseg entry selected by `which` with Kafka's, if the files differ only in trailing zeros.
fn ignore_trailing_zeros(theirs: &Value, ours: &mut Value, which: impl Fn(&str) -> bool) {
    let of = |file: &Value| Some((file["size"].as_u64()?, u32::try_from(file["crc32c"].as_u64()?).ok()?));
    let with_zeros = |(size, sum): (u64, u32), to: u64| {
        let zeros = usize::try_from(to.saturating_sub(size)).unwrap_or(0);
        crc32c::crc32c_append(sum, &vec![0; zeros])
    };
    for (name, file) in ours.as_object_mut().into_iter().flatten().filter(|(name, _)| which(name)) {
        let their = &theirs[name.as_str()];
        if let (Some(a), Some(b)) = (of(their), of(file)) {
            let size = a.0.max(b.0);
            if with_zeros(a, size) == with_zeros(b, size) {
                *file = their.clone();
            }
        }
    }
}

/// The offsets that Kafka's lookups can move.
const MARKS: [&str; 3] = ["highWatermark", "lastStable", "firstUnstable"];

/// Returns Kafka's response with kseg's watermarks substituted where only an offset gap separates the two.
/// `next_batch` returns the base offset of the first batch that ends at or after an offset.
pub(crate) fn marks_in_gaps(
    kafka: &Value,
    kseg: &Value,
    mut next_batch: impl FnMut(i64) -> Option<i64>,
) -> Value {
    let mut expected = kafka.clone();
    for mark in MARKS {
        let of = |answer: &Value| answer["ok"][mark].as_i64();
        if let (Some(theirs), Some(ours)) = (of(kafka), of(kseg))
            && theirs > ours
            && next_batch(ours) == Some(theirs)
        {
            expected["ok"][mark] = Value::from(ours);
        }
    }
    expected
}

/// Returns Kafka's response to a committed read, without the aborted transactions that start at or after
/// `end` and that kseg omits.
pub(crate) fn without_aborted_after(kafka: &Value, kseg: &Value, end: i64) -> Value {
    let mut expected = kafka.clone();
    if let Some(theirs) = expected["ok"]["aborted"].as_array_mut() {
        let ours = kseg["ok"]["aborted"].as_array();
        let named = |transaction: &Value| ours.is_some_and(|ours| ours.contains(transaction));
        theirs.retain(|transaction| {
            named(transaction) || transaction[1].as_i64().is_none_or(|first| first < end)
        });
    }
    expected
}

fn values(path: &str, kafka: &Value, kseg: &Value, found: &mut Vec<String>) {
    match (kafka, kseg) {
        (Value::Object(theirs), Value::Object(ours)) => {
            let names: BTreeSet<&String> = theirs.keys().chain(ours.keys()).collect();
            for name in names {
                match (theirs.get(name), ours.get(name)) {
                    (Some(a), Some(b)) => values(&format!("{path}.{name}"), a, b, found),
                    (a, b) => found.push(format!("{path}.{name}: Kafka {}, kseg {}", part(a), part(b))),
                }
            }
        }
        (Value::Array(theirs), Value::Array(ours)) => {
            for n in 0..theirs.len().max(ours.len()) {
                match (theirs.get(n), ours.get(n)) {
                    (Some(a), Some(b)) => values(&format!("{path}[{n}]"), a, b, found),
                    (a, b) => found.push(format!("{path}[{n}]: Kafka {}, kseg {}", part(a), part(b))),
                }
            }
        }
        _ if kafka == kseg => {}
        _ => found.push(format!("{path}: Kafka {}, kseg {}", short(kafka), short(kseg))),
    }
}

fn part(value: Option<&Value>) -> String {
    value.map_or_else(|| "nothing".to_owned(), short)
}

/// Formats a value, truncated to fit on a line.
pub(crate) fn short(value: &Value) -> String {
    let text = value.to_string();
    match text.char_indices().nth(160) {
        Some((at, _)) => format!("{}...", &text[..at]),
        None => text,
    }
}

/// Strips trailing zeros.
fn trimmed(bytes: &[u8]) -> &[u8] {
    let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at + 1);
    &bytes[..end]
}

/// Reads all regular files in a directory.
fn contents(folder: &Path) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let failed = |e: std::io::Error| format!("{}: {e}", folder.display());
    let mut out = BTreeMap::new();
    for entry in fs::read_dir(folder).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_file() {
            out.insert(name, fs::read(entry.path()).map_err(failed)?);
        }
    }
    Ok(out)
}

/// Returns the differences between two directories: file names, lengths and the first differing byte.
pub(crate) fn folders(kafka: &Path, kseg: &Path, rules: Rules) -> Result<Vec<String>, String> {
    let (theirs, ours) = (contents(kafka)?, contents(kseg)?);
    let names: BTreeSet<&String> = theirs.keys().chain(ours.keys()).collect();
    let mut found = Vec::new();
    for name in names.into_iter().filter(|n| !rules.leaves_out(n)) {
        match (theirs.get(name), ours.get(name)) {
            (Some(a), Some(b)) if a == b || (a.len() == b.len() && rules.only_length(name, false)) => {}
            (Some(a), Some(b)) if rules.without_zeros(name, false) && trimmed(a) == trimmed(b) => {}
            (Some(a), Some(b)) => {
                let at = a.iter().zip(b).position(|(a, b)| a != b).unwrap_or(a.len().min(b.len()));
                found.push(format!(
                    "file {name}: Kafka {} bytes, kseg {}, first difference at {at}",
                    a.len(),
                    b.len()
                ));
            }
            (Some(a), None) => found.push(format!("file {name}: Kafka {} bytes, kseg has none", a.len())),
            (_, b) => {
                found.push(format!("file {name}: Kafka has none, kseg {} bytes", b.map_or(0, Vec::len)))
            }
        }
    }
    if rules.cut_files {
        for (name, bytes) in &theirs {
            let Some(log) = name.strip_suffix(".deleted").filter(|n| n.ends_with(".log")) else { continue };
            if ours.get(&format!("{log}.cut")) != Some(bytes) {
                found.push(format!("file {log}: deleted by Kafka, but kseg has no matching .cut file"));
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Rules, View, answers, marks_in_gaps, without_aborted_after};

    const WHOLE: Rules = Rules {
        view: View::Whole,
        stale_entries: false,
        cut_files: false,
        trailing_zeros: false,
        lookups: false,
    };
    const WITHOUT: Rules = Rules { view: View::WithoutProducers, ..WHOLE };

    #[test]
    fn message_texts_may_differ_and_classes_may_not() {
        let kafka = json!({"error": "OffsetOutOfRangeException", "message": "a"});
        assert!(
            answers(
                "read",
                &kafka,
                &json!({"error": "OffsetOutOfRangeException", "message": "b"}),
                WHOLE,
                true
            )
            .is_empty()
        );
        assert_eq!(
            answers("read", &kafka, &json!({"error": "IOException", "message": "b"}), WHOLE, true).len(),
            1
        );
        assert_eq!(answers("read", &kafka, &json!({"ok": {}}), WHOLE, true).len(), 1);
    }

    #[test]
    fn a_difference_is_named_by_its_path() {
        let kafka = json!({"ok": {"segments": [{"index": [[1, 2]]}], "producers": []}});
        let kseg = json!({"ok": {"segments": [{"index": [[1, 3]]}], "producers": [1]}});
        let found = answers("state", &kafka, &kseg, WITHOUT, true);
        assert_eq!(found, [".segments[0].index[0][1]: Kafka 2, kseg 3"]);
        assert_eq!(answers("state", &kafka, &kseg, WHOLE, true).len(), 2);
    }

    #[test]
    fn trailing_zeros_are_ignored_only_with_preallocation() {
        let files = |name: &str, bytes: &[u8]| json!({"ok": [{"file": name, "size": bytes.len(), "crc32c": crc32c::crc32c(bytes)}]});
        let ahead = Rules { trailing_zeros: true, ..WHOLE };
        for (name, rules, open, differ) in [
            ("0.log", ahead, true, false),
            ("0.log.deleted", ahead, false, false),
            ("0.log", ahead, false, true),
            ("0.index", ahead, true, true),
            ("0.log", WHOLE, true, true),
        ] {
            for (kafka, kseg) in [(&b"ab\0\0"[..], &b"ab"[..]), (b"ab", b"ab\0"), (b"", b"\0")] {
                let found = answers("files", &files(name, kafka), &files(name, kseg), rules, open);
                assert_eq!(!found.is_empty(), differ, "{name}, open: {open}");
            }
            let found = answers("files", &files(name, b"ab\0"), &files(name, b"ac"), rules, open);
            assert!(!found.is_empty(), "other bytes are never taken for zeros");
        }
    }

    #[test]
    fn watermarks_may_differ_only_by_a_gap() {
        // Batches at 0 to 4 and 10 to 14.
        let next_batch =
            |offset: i64| [(4, 0), (14, 10)].iter().find(|(last, _)| *last >= offset).map(|(_, b)| *b);
        let answer =
            |high: i64, stable: Option<i64>| json!({"ok": {"highWatermark": high, "firstUnstable": stable}});
        for (kafka, kseg, agree) in [
            ((10, Some(10)), (5, Some(7)), true),
            ((10, None), (5, None), true),
            ((10, None), (4, None), false),
            ((11, None), (5, None), false),
            ((5, None), (10, None), false),
            ((0, None), (3, None), false),
            ((10, Some(10)), (5, None), false),
            ((20, None), (15, None), false),
        ] {
            let (kafka, kseg) = (answer(kafka.0, kafka.1), answer(kseg.0, kseg.1));
            let expected = marks_in_gaps(&kafka, &kseg, next_batch);
            assert_eq!(answers("state", &expected, &kseg, WHOLE, true).is_empty(), agree, "{kafka} {kseg}");
        }
    }

    #[test]
    fn only_aborted_transactions_after_the_read_are_optional() {
        for (kafka, kseg, agree) in [
            (json!([[1, 2], [3, 10]]), json!([[1, 2]]), true),
            (json!([[1, 2], [3, 9]]), json!([[1, 2]]), false),
            (json!([[1, 2]]), json!([]), false),
            (json!([]), json!([[1, 10]]), false),
            (json!([[3, 10]]), json!([[3, 10]]), true),
            (json!([[3, 10]]), json!(null), false),
            (json!(null), json!(null), true),
        ] {
            let (kafka, kseg) = (json!({"ok": {"aborted": kafka}}), json!({"ok": {"aborted": kseg}}));
            let expected = without_aborted_after(&kafka, &kseg, 10);
            assert_eq!(answers("read", &expected, &kseg, WHOLE, true).is_empty(), agree, "{kafka} {kseg}");
        }
    }

    #[test]
    fn files_are_compared_by_name() {
        let kafka = json!({"ok": [{"file": "a", "size": 1}, {"file": "b", "size": 1}]});
        let kseg = json!({"ok": [{"file": "b", "size": 1}, {"file": "b.cut", "size": 1}]});
        assert_eq!(answers("files", &kafka, &kseg, WHOLE, true).len(), 1);
    }
}
