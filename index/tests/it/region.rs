//! The provided methods of `Region`, and its implementation for references.

use kseg_index::{MemoryRegion, Region};

#[test]
fn a_reference_accesses_the_same_bytes() {
    fn swap(region: impl Region, bytes: [u8; 4]) -> (usize, bool, [u8; 4]) {
        let old = region.load(0);
        region.store(0, bytes);
        (region.len(), region.is_empty(), old)
    }
    let region = MemoryRegion::from_bytes(&[1, 2, 3, 4]);
    assert_eq!(swap(&region, [5; 4]), (4, false, [1, 2, 3, 4]));
    assert_eq!(region.to_bytes(), [5; 4]);
    assert!(MemoryRegion::new(0).is_empty());
}

#[test]
fn a_reference_reports_a_failed_flush() {
    struct Failing;
    impl Region for Failing {
        type Error = &'static str;
        fn len(&self) -> usize {
            0
        }
        fn load<const N: usize>(&self, _: usize) -> [u8; N] {
            unreachable!()
        }
        fn store<const N: usize>(&self, _: usize, _: [u8; N]) {}
        fn flush(&self) -> Result<(), Self::Error> {
            Err("disk")
        }
    }
    assert_eq!(Region::flush(&&Failing), Err("disk"));
}
