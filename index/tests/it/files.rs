//! Reading whole index files.

use kseg_format::{Offset, Timestamp};
use kseg_index::{Field, IndexError, OffsetIndex, TimeIndex};

const BASE: Offset = Offset::new(100);

fn file(words: &[u32], padding: usize) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).chain(vec![0; padding]).collect()
}

#[test]
fn from_bytes_leaves_out_the_padding() {
    for padding in [0, 24, 24_000] {
        let offsets = OffsetIndex::from_bytes(BASE, &file(&[0, 0, 5, 4096, 9, 8192], padding)).unwrap();
        assert_eq!(offsets.entries(), 3);
        assert_eq!(offsets.lookup(Offset::new(200)).position, 8192);

        let times = TimeIndex::from_bytes(BASE, &file(&[0, 1000, 0, 0, 2000, 256], padding)).unwrap();
        assert_eq!(times.entries(), 2);
        assert_eq!(times.lookup(Timestamp::new(3000)).offset, Offset::new(356));

        assert_eq!(OffsetIndex::from_bytes(BASE, &file(&[], padding)).unwrap().entries(), 0);
        assert_eq!(TimeIndex::from_bytes(BASE, &file(&[], padding)).unwrap().entries(), 0);
    }
}

#[test]
fn from_bytes_rejects_a_partial_entry_and_a_hole() {
    let partial = OffsetIndex::from_bytes(BASE, &file(&[5, 4096], 3));
    assert!(matches!(partial, Err(IndexError::Corrupt { position: 11, .. })));

    let hole = OffsetIndex::from_bytes(BASE, &file(&[5, 4096, 0, 0, 9, 8192], 0));
    assert!(matches!(hole, Err(IndexError::Corrupt { position: 8, .. })));

    let hole = TimeIndex::from_bytes(BASE, &file(&[0, 1000, 1, 0, 0, 0, 0, 2000, 2], 0));
    assert!(matches!(hole, Err(IndexError::Corrupt { position: 12, .. })));
}

#[test]
fn a_reopened_index_grows_and_is_saved_without_padding() {
    let mut offsets = OffsetIndex::from_bytes(BASE, &file(&[5, 4096], 24)).unwrap();
    offsets.reserve(10);
    offsets.append(Offset::new(109), 8192).unwrap();
    assert_eq!(offsets.to_bytes(), file(&[5, 4096, 9, 8192], 0));

    let mut times = TimeIndex::from_bytes(BASE, &file(&[0, 1000, 5], 24)).unwrap();
    times.reserve(1);
    assert!(times.maybe_append(Some(Timestamp::new(2000)), Offset::new(109), false).unwrap());
    assert_eq!(times.to_bytes(), file(&[0, 1000, 5, 0, 2000, 9], 0));
}

#[test]
fn an_index_accepts_only_entries_that_it_can_reopen() {
    let index = OffsetIndex::with_capacity(BASE, 10);
    index.append(Offset::new(105), 10).unwrap();

    for position in [9, 10] {
        let expected =
            IndexError::NotIncreasing { field: Field::Position, appended: position.into(), last: 10 };
        assert_eq!(index.append(Offset::new(106), position), Err(expected));
    }
    index.append(Offset::new(106), i32::MAX as u32).unwrap();

    let reopened = OffsetIndex::from_bytes(BASE, &index.to_bytes()).unwrap();
    assert_eq!(reopened.to_bytes(), file(&[5, 10, 6, i32::MAX as u32], 0));
}

#[test]
fn a_capacity_counts_entries() {
    let offsets = OffsetIndex::with_capacity(BASE, 100);
    let times = TimeIndex::with_capacity(BASE, 100);

    for number in 1..=101 {
        let offset = Offset::new(BASE.get() + number);
        assert_eq!(offsets.append(offset, number as u32).is_ok(), number <= 100);
        assert_eq!(times.maybe_append(Some(Timestamp::new(number)), offset, false).is_ok(), number <= 100);
    }
}
