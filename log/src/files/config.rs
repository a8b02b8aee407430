//! The files that store topics and their settings.

pub(crate) mod folder_settings;
pub(crate) mod saved;
pub(crate) mod saved_change;
pub(crate) mod topic_changes;
pub(crate) mod topic_lines;
pub(crate) mod topics_file;
