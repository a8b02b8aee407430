//! Read-only access to a partition, safe next to a live writer.
