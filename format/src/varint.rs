//! Variable-length integers: zig-zag, then base 128 with the least significant group first.
//!
//! Non-minimal encodings are accepted, and excess bits in the last byte are dropped. A continuation bit in
//! the fifth byte (the tenth for 64-bit values) is an error. Writers use the shortest form.
//!
//! Source: Kafka `ByteUtils.readVarint`, `readVarlong`, `writeVarint`, `writeVarlong`.

/// A varint decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VarintFault {
    /// The bytes end inside the number.
    End,
    /// The last allowed byte has its high bit set.
    Overlong,
}

/// Reads a zig-zag `i32` and advances `input`.
#[inline(always)]
pub(crate) fn take_i32(input: &mut &[u8]) -> Result<i32, VarintFault> {
    match *input {
        [a, rest @ ..] if *a < 0x80 => {
            *input = rest;
            Ok(unzigzag32(u32::from(*a)))
        }
        [a, b, rest @ ..] if *b < 0x80 => {
            *input = rest;
            Ok(unzigzag32(u32::from(*a & 0x7f) | u32::from(*b) << 7))
        }
        _ => take_long::<5>(input).map(|raw| unzigzag32(raw as u32)),
    }
}

/// Reads a zig-zag `i64` and advances `input`.
#[inline(always)]
pub(crate) fn take_i64(input: &mut &[u8]) -> Result<i64, VarintFault> {
    match *input {
        [a, rest @ ..] if *a < 0x80 => {
            *input = rest;
            Ok(unzigzag64(u64::from(*a)))
        }
        [a, b, rest @ ..] if *b < 0x80 => {
            *input = rest;
            Ok(unzigzag64(u64::from(*a & 0x7f) | u64::from(*b) << 7))
        }
        _ => take_long::<10>(input).map(unzigzag64),
    }
}

/// Reads an unsigned varint and advances `input`.
pub(crate) fn take_u32(input: &mut &[u8]) -> Result<u32, VarintFault> {
    take_long::<5>(input).map(|raw| raw as u32)
}

fn take_long<const BYTES: usize>(input: &mut &[u8]) -> Result<u64, VarintFault> {
    let mut value = 0u64;
    for (i, byte) in input.iter().take(BYTES).enumerate() {
        // The shift drops bits above 64. For 32-bit values, the caller's cast drops the excess.
        value |= u64::from(byte & 0x7f) << (7 * i);
        if *byte < 0x80 {
            *input = &input[i + 1..];
            return Ok(value);
        }
    }
    Err(if input.len() < BYTES { VarintFault::End } else { VarintFault::Overlong })
}

/// Eight input bytes in a register, for decoding varints of up to three bytes without bounds checks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Window(u64);

impl Window {
    /// Loads eight bytes from position `at`, if available.
    #[inline(always)]
    #[expect(clippy::little_endian_bytes, reason = "the first byte is the lowest")]
    pub(crate) fn at(bytes: &[u8], at: usize) -> Option<Window> {
        bytes.get(at..at + 8)?.first_chunk().map(|word| Window(u64::from_le_bytes(*word)))
    }

    /// Reads one byte and advances `at`.
    #[inline(always)]
    pub(crate) fn byte(&mut self, at: &mut usize) -> u8 {
        let byte = self.0 as u8;
        self.0 >>= 8;
        *at += 1;
        byte
    }

    /// Reads a record's attributes, timestamp delta, offset delta and key length in one step. Returns the
    /// timestamp delta and key length, still zig-zag encoded.
    ///
    /// Returns `None` without consuming input unless those two take one byte each and the offset delta at
    /// most two. At least five bytes must remain in the window.
    #[inline(always)]
    pub(crate) fn take_front(&mut self, at: &mut usize) -> Option<(u32, u32)> {
        let word = self.0;
        let (third, taken) = match word & 0x80_8080_8000 {
            0 | 0x80_0000_0000 => (word >> 24, 4),
            0x80_0000 => (word >> 32, 5),
            _ => return None,
        };
        self.0 = word >> (8 * taken);
        *at += taken;
        Some(((word >> 8 & 0x7f) as u32, (third & 0x7f) as u32))
    }

    /// Reads a varint without zig-zag decoding, or returns `None` if it exceeds three bytes. The caller must
    /// not read past the window.
    #[inline(always)]
    pub(crate) fn take(&mut self, at: &mut usize) -> Option<u32> {
        let word = self.0;
        if word & 0x80 == 0 {
            self.0 = word >> 8;
            *at += 1;
            Some((word & 0x7f) as u32)
        } else if word & 0x8000 == 0 {
            self.0 = word >> 16;
            *at += 2;
            Some((word & 0x7f | word >> 1 & 0x3f80) as u32)
        } else if word & 0x80_0000 == 0 {
            self.0 = word >> 24;
            *at += 3;
            Some((word & 0x7f | word >> 1 & 0x3f80 | word >> 2 & 0x1f_c000) as u32)
        } else {
            None
        }
    }
}

#[inline(always)]
pub(crate) const fn unzigzag32(raw: u32) -> i32 {
    (raw >> 1) as i32 ^ -((raw & 1) as i32)
}

#[inline(always)]
const fn unzigzag64(raw: u64) -> i64 {
    (raw >> 1) as i64 ^ -((raw & 1) as i64)
}

#[inline(always)]
const fn zigzag64(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Returns the encoded size of `value`, from 1 to 10 bytes. It is the same for 32-bit and 64-bit varints.
#[inline(always)]
pub(crate) const fn size(value: i64) -> usize {
    let bits = 64 - (zigzag64(value) | 1).leading_zeros() as usize;
    (bits * 9 + 64) / 64
}

/// Writes `value` at `*at` and advances `at`. The buffer must have [`size`] bytes available.
#[inline(always)]
pub(crate) fn put(into: &mut [u8], at: &mut usize, value: i64) {
    put_raw(into, at, zigzag64(value));
}

/// An encoded varint of one or two bytes in a register, with an optional prefix byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Short {
    /// The bytes in little-endian order, padded with zeros.
    word: u32,
    len: usize,
}

impl Short {
    /// The exclusive upper bound of values that encode in two bytes.
    pub(crate) const END: usize = 1 << 13;
    /// Null: -1.
    pub(crate) const NULL: Short = Short { word: 1, len: 1 };
    /// The number of bytes that [`put`](Short::put) writes.
    pub(crate) const ROOM: usize = 4;

    /// Encodes a value below [`END`](Short::END).
    #[inline(always)]
    pub(crate) const fn new(value: usize) -> Short {
        let raw = (value as u32) << 1;
        // Shift bits 7 and above left by one to make room for the continuation bit.
        if raw < 0x80 {
            Short { word: raw, len: 1 }
        } else {
            Short { word: raw + (raw & 0x3f80) + 0x80, len: 2 }
        }
    }

    /// Prepends `byte`.
    #[inline(always)]
    pub(crate) const fn with_prefix(self, byte: u8) -> Short {
        Short { word: self.word << 8 | byte as u32, len: self.len + 1 }
    }

    /// Returns the encoded length.
    #[inline(always)]
    pub(crate) const fn len(self) -> usize {
        self.len
    }

    /// Writes [`ROOM`](Short::ROOM) zero-padded bytes at `*at` and advances `at` by the encoded length.
    #[inline(always)]
    #[expect(clippy::little_endian_bytes, reason = "the first byte is the lowest")]
    pub(crate) fn put(self, into: &mut [u8], at: &mut usize) {
        into[*at..*at + Short::ROOM].copy_from_slice(&self.word.to_le_bytes());
        *at += self.len;
    }
}

#[inline(always)]
fn put_raw(into: &mut [u8], at: &mut usize, mut raw: u64) {
    while raw >= 0x80 {
        into[*at] = raw as u8 | 0x80;
        *at += 1;
        raw >>= 7;
    }
    into[*at] = raw as u8;
    *at += 1;
}

/// Appends `value` without zig-zag.
pub(crate) fn push_u32(into: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        into.push(value as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_sample as sample;
    use proptest::prelude::*;

    fn i32_of(bytes: &[u8]) -> Result<(i32, usize), VarintFault> {
        let mut rest = bytes;
        take_i32(&mut rest).map(|value| (value, bytes.len() - rest.len()))
    }

    fn i64_of(bytes: &[u8]) -> Result<(i64, usize), VarintFault> {
        let mut rest = bytes;
        take_i64(&mut rest).map(|value| (value, bytes.len() - rest.len()))
    }

    fn encoded(value: i64) -> Vec<u8> {
        let mut bytes = [0; 10];
        let mut at = 0;
        put(&mut bytes, &mut at, value);
        assert_eq!(at, size(value));
        bytes[..at].to_vec()
    }

    #[test]
    fn overlong_varints_fail_and_excess_bits_are_dropped() {
        assert_eq!(i32_of(&[0xff, 0xff, 0xff, 0xff, 0x0f]), Ok((i32::MIN, 5)));
        assert_eq!(i32_of(&[0xff, 0xff, 0xff, 0xff, 0x7f]), Ok((i32::MIN, 5)));
        assert_eq!(i32_of(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x00]), Err(VarintFault::Overlong));
        assert_eq!(i32_of(&[0xff]), Err(VarintFault::End));
        assert_eq!(i32_of(&[]), Err(VarintFault::End));
        let nines = |last: &[u8]| [&[0xff; 9][..], last].concat();
        assert_eq!(i64_of(&nines(&[0x01])), Ok((i64::MIN, 10)));
        assert_eq!(i64_of(&nines(&[0x02])), Ok((i64::from_be_bytes([0xc0, 0, 0, 0, 0, 0, 0, 0]), 10)));
        assert_eq!(i64_of(&nines(&[0xff, 0x00])), Err(VarintFault::Overlong));
        assert_eq!(i64_of(&nines(&[0x80])), Err(VarintFault::Overlong));
        assert_eq!(i64_of(&[]), Err(VarintFault::End));
    }

    #[test]
    fn non_minimal_varints_decode_and_truncated_ones_fail() {
        assert_eq!(i32_of(&[0xfe, 0xff, 0xff, 0xff, 0x1f]), Ok((i32::MAX, 5)));
        assert_eq!(i32_of(&[0x80, 0x80, 0x80, 0x80, 0x00]), Ok((0, 5)));
        assert_eq!(i32_of(&[0xff, 0xff, 0xff, 0xff, 0xff, 0x01]), Err(VarintFault::Overlong));
        assert_eq!(i32_of(&[0xff, 0xff, 0xff, 0xff, 0x8f]), Err(VarintFault::Overlong));
        assert_eq!(i32_of(&[0x80, 0x80, 0x80, 0x80]), Err(VarintFault::End));
    }

    #[test]
    fn the_table_of_encodings() {
        for (value, bytes) in [
            (0, &[0x00][..]),
            (-1, &[0x01]),
            (1, &[0x02]),
            (-2, &[0x03]),
            (300, &[0xd8, 0x04]),
            (63, &[0x7e]),
            (-64, &[0x7f]),
            (64, &[0x80, 0x01]),
            (-65, &[0x81, 0x01]),
            (8191, &[0xfe, 0x7f]),
            (-8192, &[0xff, 0x7f]),
            (8192, &[0x80, 0x80, 0x01]),
            (i64::from(i32::MAX), &[0xfe, 0xff, 0xff, 0xff, 0x0f]),
            (i64::from(i32::MIN), &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        ] {
            assert_eq!(encoded(value), bytes, "{value}");
            assert_eq!(i64_of(bytes), Ok((value, bytes.len())));
            assert_eq!(i32_of(bytes), Ok((value as i32, bytes.len())));
        }
        assert_eq!(encoded(i64::MAX)[0], 0xfe);
        assert_eq!(encoded(i64::MIN).len(), 10);
    }

    #[test]
    fn unsigned_varints_have_no_zig_zag() {
        for (value, bytes) in [
            (0, &[0x00][..]),
            (127, &[0x7f]),
            (128, &[0x80, 0x01]),
            (300, &[0xac, 0x02]),
            (u32::MAX, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        ] {
            let (mut written, mut rest) = (Vec::new(), bytes);
            push_u32(&mut written, value);
            assert_eq!((&written[..], take_u32(&mut rest), rest.len()), (bytes, Ok(value), 0));
        }
    }

    #[test]
    fn short_varints_match_the_general_encoder() {
        assert_eq!([Short::END - 1, Short::END].map(|value| encoded(value as i64).len()), [2, 3]);
        let numbers = (0..Short::END).map(|value| (value as i64, Short::new(value)));
        for (value, short) in numbers.chain([(-1, Short::NULL)]) {
            let written = |short: Short| {
                let (mut bytes, mut at) = ([0xee; 6], 1);
                short.put(&mut bytes, &mut at);
                assert_eq!((bytes[0], bytes[5], at), (0xee, 0xee, 1 + short.len()));
                assert!(bytes[at..5].iter().all(|byte| *byte == 0));
                bytes[1..at].to_vec()
            };
            assert_eq!(written(short), encoded(value), "{value}");
            assert_eq!(written(short.with_prefix(0xa5)), [&[0xa5], &encoded(value)[..]].concat(), "{value}");
        }
    }

    #[test]
    fn every_power_of_two_has_the_size_it_is_written_with() {
        for shift in 0..64 {
            for value in [1i64 << shift, (1i64 << shift).wrapping_sub(1), -(1i64 << shift).wrapping_add(1)] {
                let bytes = encoded(value);
                assert_eq!(i64_of(&bytes), Ok((value, bytes.len())));
            }
        }
    }

    proptest! {
        #![proptest_config(sample::property_config!(256))]
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..12)) {
            let _ = i32_of(&bytes);
            let _ = i64_of(&bytes);
            let mut rest = &bytes[..];
            let _ = take_u32(&mut rest);
        }

        #[test]
        fn window_matches_the_general_decoder(bytes in proptest::collection::vec(any::<u8>(), 8..12)) {
            let mut at = 0;
            let taken = Window::at(&bytes, 0).and_then(|mut window| window.take(&mut at));
            match i32_of(&bytes) {
                Ok((value, len @ 1..=3)) => prop_assert_eq!((taken.map(unzigzag32), at), (Some(value), len)),
                _ => prop_assert_eq!(taken, None),
            }
            prop_assert!(Window::at(&bytes, bytes.len() - 7).is_none());
        }

        #[test]
        fn take_front_matches_decoding_each_field(bytes in any::<[u8; 8]>(), short in any::<bool>()) {
            let mut bytes = bytes;
            if short {
                bytes[1] &= 0x7f;
                bytes[3] &= 0x7f;
                bytes[4] &= 0x7f;
            }
            let (mut at, mut place) = (0, 0);
            let mut window = Window::at(&bytes, 0).unwrap();
            let mut rest = window;
            rest.byte(&mut place);
            let (first, second) = (rest.take(&mut place), rest.take(&mut place));
            let third = Window::at(&[&bytes[place.min(8)..], &[0; 8]].concat(), 0).unwrap().take(&mut place);
            let front = window.take_front(&mut at);
            prop_assert!(front.is_some() || !short);
            if let Some((one, three)) = front {
                prop_assert_eq!((Some(one), Some(three), at), (first, third, place));
                prop_assert!(second.is_some() && at <= 5);
                // The window must hold the unread bytes.
                prop_assert_eq!(window.byte(&mut at), bytes[place]);
            }
        }

        #[test]
        fn varints_round_trip(value in any::<i64>()) {
            let bytes = encoded(value);
            prop_assert_eq!(i64_of(&bytes), Ok((value, bytes.len())));
            let small = value as i32;
            let bytes = encoded(i64::from(small));
            prop_assert_eq!(i32_of(&bytes), Ok((small, bytes.len())));
        }
    }
}
