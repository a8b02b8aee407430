//! The fields of the JSON lines that `kseg dump` prints for batches, markers and decoded records.

use std::fmt::Display;

use kseg_format::internal_topics::InternalRecord;
use serde::Serialize;

use crate::compat::Json;
use crate::json::{Bytes, Raw};

/// The path of a file, followed by the fields of something in it.
#[derive(Serialize)]
pub(super) struct InFile<'a, T> {
    pub(super) file: &'a str,
    #[serde(flatten)]
    pub(super) fields: T,
}

#[derive(Serialize)]
pub(super) struct BatchFields<'a> {
    pub(super) pos: u64,
    pub(super) base: Option<i64>,
    pub(super) last: i64,
    pub(super) count: Option<i32>,
    pub(super) size: usize,
    pub(super) magic: u8,
    pub(super) codec: &'a str,
    pub(super) ts_type: &'a str,
    pub(super) max_ts: Option<i64>,
    pub(super) pid: Option<i64>,
    pub(super) epoch: Option<i16>,
    pub(super) base_seq: Option<i32>,
    pub(super) last_seq: Option<i32>,
    pub(super) leader_epoch: Option<i32>,
    pub(super) txn: bool,
    pub(super) control: bool,
    pub(super) delete_horizon: Option<i64>,
    pub(super) crc: u32,
    pub(super) crc_ok: bool,
}

#[derive(Serialize)]
pub(super) struct ControlFields<'a> {
    pub(super) offset: i64,
    pub(super) ts: Option<i64>,
    pub(super) control: &'a str,
    pub(super) control_type: i16,
    pub(super) coordinator_epoch: Option<i32>,
    pub(super) pid: Option<i64>,
    pub(super) epoch: Option<i16>,
    pub(super) key: Option<Bytes<'a>>,
    pub(super) value: Option<Bytes<'a>>,
}

/// The last fields of a record of an internal topic.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum DecodedFields<'a> {
    Decoded { record_type: &'a str, record_version: Option<i16>, decoded_key: Raw, decoded_value: Raw },
    Failed { decode_error: String },
}

impl<'a> DecodedFields<'a> {
    pub(super) fn new(decoded: &'a Result<InternalRecord<'_>, impl Display>) -> Self {
        match decoded {
            Ok(record) => DecodedFields::Decoded {
                record_type: record.name,
                record_version: record.version,
                decoded_key: Raw(Json(&record.key).to_string()),
                decoded_value: Raw(Json(&record.value).to_string()),
            },
            Err(error) => DecodedFields::Failed { decode_error: error.to_string() },
        }
    }
}
