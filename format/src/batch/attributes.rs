//! The attributes field of a batch header.

use std::fmt;

use crate::codec::{Codec, TimestampType};
use crate::error::{DecodeError, Place};

/// The attribute bits of a batch: codec, timestamp type, and the transactional, control and delete horizon
/// flags.
///
/// Only the low byte is used. Unused bits are preserved until the attributes are rewritten. A legacy message
/// has one attributes byte, which holds the codec and, for magic 1, the timestamp type.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Attributes(i16);

const CODEC: i16 = 0x07;
const LOG_APPEND_TIME: i16 = 0x08;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;
const DELETE_HORIZON: i16 = 0x40;

impl Attributes {
    /// Wraps a raw value.
    #[inline]
    pub const fn new(raw: i16) -> Attributes {
        Attributes(raw)
    }

    /// Returns the raw value.
    #[inline]
    pub const fn get(self) -> i16 {
        self.0
    }

    /// Creates attributes with all unused bits cleared.
    #[inline]
    pub(crate) const fn of(
        codec: Codec,
        timestamp_type: TimestampType,
        transactional: bool,
        control: bool,
        delete_horizon: bool,
    ) -> Attributes {
        let mut raw = codec.id() as i16;
        if matches!(timestamp_type, TimestampType::LogAppendTime) {
            raw |= LOG_APPEND_TIME;
        }
        if transactional {
            raw |= TRANSACTIONAL;
        }
        if control {
            raw |= CONTROL;
        }
        if delete_horizon {
            raw |= DELETE_HORIZON;
        }
        Attributes(raw)
    }

    /// Returns the codec id, from 0 to 7.
    #[inline]
    #[doc(hidden)]
    pub const fn codec_id(self) -> u8 {
        (self.0 & CODEC) as u8
    }

    /// Returns `true` if the codec id is nonzero, even if the id is unknown.
    #[inline]
    pub const fn is_compressed(self) -> bool {
        self.0 & CODEC != 0
    }

    /// Returns the codec. `place` is the location of the attributes, used in errors.
    #[inline]
    pub(crate) fn codec(self, place: Place) -> Result<Codec, DecodeError> {
        Codec::from_id(self.codec_id()).ok_or(DecodeError::UnknownCodec { id: self.codec_id(), place })
    }

    /// Returns the bits that are set and have no known meaning.
    #[inline]
    pub(crate) const fn unused_bits(self) -> i16 {
        self.0 & !(CODEC | LOG_APPEND_TIME | TRANSACTIONAL | CONTROL | DELETE_HORIZON)
    }

    /// Returns the timestamp type (bit 3).
    #[inline]
    pub const fn timestamp_type(self) -> TimestampType {
        if self.0 & LOG_APPEND_TIME == 0 { TimestampType::CreateTime } else { TimestampType::LogAppendTime }
    }

    /// Returns `true` if the batch is part of a transaction (bit 4).
    #[inline]
    pub const fn is_transactional(self) -> bool {
        self.0 & TRANSACTIONAL != 0
    }

    /// Returns `true` if the batch contains control records (bit 5).
    #[inline]
    pub const fn is_control(self) -> bool {
        self.0 & CONTROL != 0
    }

    /// Returns `true` if the base timestamp field holds a delete horizon (bit 6).
    #[inline]
    pub(crate) const fn has_delete_horizon(self) -> bool {
        self.0 & DELETE_HORIZON != 0
    }
}

impl fmt::Display for Attributes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#06x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_property_has_its_bit() {
        let of = |t, tx, control, horizon| Attributes::of(Codec::Lz4, t, tx, control, horizon).get();
        assert_eq!(of(TimestampType::CreateTime, false, false, false), 0x03);
        assert_eq!(of(TimestampType::LogAppendTime, false, false, false), 0x0b);
        assert_eq!(of(TimestampType::CreateTime, true, false, false), 0x13);
        assert_eq!(of(TimestampType::CreateTime, false, true, false), 0x23);
        assert_eq!(of(TimestampType::CreateTime, false, false, true), 0x43);
    }

    #[test]
    fn codec_ids_5_to_7_are_rejected() {
        for id in 5..8 {
            let error = Attributes::new(id).codec(Place::Batch(21)).unwrap_err();
            assert_eq!(error.kafka_name(), "IllegalArgumentException");
            assert_eq!(
                error.to_string(),
                format!("unknown compression codec id at byte 21 of the batch: expected 0 to 4, found {id}")
            );
        }
    }
}
