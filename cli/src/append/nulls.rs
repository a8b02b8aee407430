//! Resolves the values that an export writes both for a null and for real data.
//!
//! | Export | A null value looks like |
//! |---|---|
//! | Kafka's console consumer | `null` |
//! | `kseg cat`, `kcat` and kaf | An empty value |
//! | `kcat -Z` | `NULL` |
//! | rpk | A missing value. Older releases omit an empty value too. |

use super::line::LineError;
use super::warnings::{Warning, Warnings};

const MARKERS: [&str; 3] = ["null", "NULL", ""];

/// The treatment of such values.
#[derive(Clone, Copy, Debug)]
pub(super) enum Nulls<'a> {
    /// This text is a null, and any other is data.
    Marker(&'a str),
    /// All of them are data.
    Data,
    /// They are errors. In a compacted topic, a wrong guess would revive or delete a key.
    Refused,
    /// They get the more likely meaning.
    Likely,
}

impl Nulls<'_> {
    /// Returns the key and the value of a line of text.
    pub(super) fn in_text<'l>(
        self,
        key: Option<&'l [u8]>,
        value: &'l [u8],
        warnings: &mut Warnings,
    ) -> Result<[Option<&'l [u8]>; 2], LineError> {
        let content = value.strip_suffix(b"\r").unwrap_or(value);
        let doubt = || MARKERS.into_iter().find(|marker| key.is_some() && content == marker.as_bytes());

        match self {
            Nulls::Marker(marker) => {
                let key = key.filter(|key| *key != marker.as_bytes());
                return Ok([key, (content != marker.as_bytes()).then_some(value)]);
            }
            Nulls::Refused => {
                if let Some(marker) = doubt() {
                    return Err(ambiguity(marker));
                }
            }
            Nulls::Likely if doubt().is_some_and(|marker| !marker.is_empty()) => {
                warnings.raise(Warning::Null)
            }
            Nulls::Likely | Nulls::Data => {}
        }
        Ok([key, Some(value)])
    }

    /// Returns the value of a JSON export that is either null or empty. `likely` is the one that it suggests.
    pub(super) fn in_json(self, likely: Option<Vec<u8>>) -> Result<Option<Vec<u8>>, LineError> {
        match self {
            Nulls::Marker(_) => Ok(None),
            Nulls::Data => Ok(Some(Vec::new())),
            Nulls::Refused => Err(ambiguity("")),
            Nulls::Likely => Ok(likely),
        }
    }
}

fn ambiguity(marker: &str) -> LineError {
    let data = if marker.is_empty() { "an empty value".to_owned() } else { format!("the text {marker}") };
    LineError(format!(
        "the value can be a tombstone, which deletes its key, or {data}; pass --null-marker '{marker}' to store \
         tombstones, or --no-null-marker to store {data}"
    ))
}
