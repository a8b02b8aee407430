//! The files that store topics and their settings.

pub(crate) mod folder_settings;
pub(crate) mod saved;
pub(crate) mod saved_change;
pub(crate) mod topic_changes;
pub(crate) mod topic_lines;
pub(crate) mod topics_file;

use std::collections::BTreeMap;

/// Sets the entry `key`, or removes it if `value` is `None`. Returns the previous value.
pub(crate) fn set_entry<T>(table: &mut BTreeMap<String, T>, key: String, value: Option<T>) -> Option<T> {
    match value {
        Some(value) => table.insert(key, value),
        None => table.remove(&key),
    }
}
