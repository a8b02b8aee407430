//! One changed bit in the fields of a batch that its checksum does not cover.

use kseg_format::internal::header_positions::CRC;
use kseg_repair::StepKind;

use super::{Script, verified};
use crate::sample::points;
use crate::support::{contents, name};

/// Batches of different widths, so that a wrong base offset can be inside, before or after each neighbour.
const LAYOUTS: [&str; 8] = [
    "x5 x5 | x5 x x x x x",
    "x5 x x x x x | x3",
    "x | x x x5 x x",
    "x3 | x x5 | x2 x7",
    "x7 | x5 | x4",
    "x x x2 x x8 x x4 x3",
    "x2 | x5 x5",
    "x x | x x",
];

impl Script {
    /// Returns whether the batch of `offset` is the last one, and claims to end at an earlier offset of its segment.
    fn resembles_a_stale_batch(&self, offset: usize) -> bool {
        let (file, bytes) = &self.places[offset];
        let width = self.places.iter().filter(|&place| *place == self.places[offset]).count();
        let claimed = i64::from_be_bytes(*contents(&self.bench, file)[bytes.start..].first_chunk().unwrap());
        let last = claimed.saturating_add(width as i64 - 1);

        offset + width == self.places.len()
            && (0..offset as i64).contains(&last)
            && name(last, "log") >= *file
    }
}

#[test]
fn a_changed_bit_outside_the_checksum_is_corrected() {
    let mut cases = Vec::new();
    for words in LAYOUTS {
        let places = Script::new(words).places;
        let starts_batch = |&offset: &usize| offset == 0 || places[offset] != places[offset - 1];
        for offset in (0..places.len()).filter(starts_batch) {
            for bit in 0..8 * CRC {
                cases.extend([false, true].map(|is_killed| (words, offset, bit, is_killed)));
            }
        }
    }

    for point in points(0..cases.len() as u64, 60) {
        let case @ (words, offset, bit, is_killed) = cases[point as usize];
        let script = Script::new(words);
        let script = if is_killed { script.killed() } else { script };
        let end = script.places.len() as i64;
        script.damage(offset, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));

        // After a kill, no file confirms the last batch. Repair reports it, because it could be left from a truncation.
        let is_lost = is_killed && script.resembles_a_stale_batch(offset);
        let kept = if is_lost { offset as i64 } else { end };
        // `None` is the warning that the former log end is unknown.
        let lost = if is_lost { vec![Some((kept, end - 1)), None] } else { Vec::new() };

        assert_eq!(script.repair(StepKind::Lost), lost, "{case:?}");
        assert_eq!(verified(&script.bench), ((0..kept).collect(), end), "{case:?}");
    }
}

#[test]
fn the_time_index_entry_of_a_misplaced_batch_does_not_accuse_the_next() {
    // Both batches have the same timestamp, so the time index ends with the first.
    let script = Script::new("x5 x5");
    script.damage(0, |bytes| bytes[0] ^= 4);

    assert_eq!(script.repair(StepKind::Refused), []);
    assert_eq!(verified(&script.bench), ((0..10).collect(), 10));
}
