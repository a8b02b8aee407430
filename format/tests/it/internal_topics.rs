//! Limits and errors of the internal topic decoders. The conformance suite compares their results with Kafka's.

use kseg_format::internal_topics::InternalTopic::{ClusterMetadata, ConsumerOffsets};

#[test]
fn errors_name_the_field_and_its_position() {
    let error =
        |key: &[u8], value: &[u8]| ConsumerOffsets.decode(Some(key), Some(value)).unwrap_err().to_string();
    assert_eq!(
        error(b"\0\x02\0\x32", b""),
        "group at byte 4 of the record key: expected 50 bytes, found 0 bytes"
    );
    assert_eq!(error(b"\0\x09", b""), "unknown record type 9");
    assert_eq!(error(b"\0\x02\0\0", b"\0\x05"), "unknown version 5 of record type 2");
    assert_eq!(
        error(b"\0\x04\0\0", b"\0\0\xff\xff\xff\xff\x07"),
        "topics at byte 7 of the record value: expected at most 0, found 2147483646"
    );
}

#[test]
fn only_lenient_decoding_accepts_newer_metadata() {
    let value = Some(&b"\x01\x14\x01\x00"[..]);
    assert_eq!(
        ClusterMetadata.decode(None, value).unwrap_err().to_string(),
        "unknown version 1 of record type 20"
    );
    assert_eq!(ClusterMetadata.decode_lenient(None, value).unwrap().name, "NoOp");
}

#[test]
fn random_values_of_every_type_do_not_panic() {
    let mut state = 1_u32;
    let mut byte = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        [0, 0, 1, 1, 1, 2, 3, 0xff][state as usize >> 29]
    };
    let mut decoded = 0;
    for (type_id, version) in (0..30).flat_map(|id| (0..1000).map(move |n| (id, (n % 5) as u8))) {
        let body: [u8; 80] = std::array::from_fn(|_| byte());
        let (key, value) = ([0, type_id, 0, 0, 0, 0, 0, 0, 0, 0], [&[0, version], &body[..]].concat());
        decoded += u32::from(ConsumerOffsets.decode(Some(&key), Some(&value)).is_ok());
        let _ = ClusterMetadata.decode_lenient(None, Some(&[&[1, type_id, version], &body[..]].concat()));
    }
    assert!(decoded > 500, "only {decoded} values reached the end of their schema");
}

#[test]
fn the_number_of_values_is_limited() {
    // A delegation token with 2^21 empty renewer names.
    let mut value = b"\x01\x0a\x00\x01\x01\x81\x80\x80\x01".to_vec();
    value.resize(3 << 20, 1);
    let error = ClusterMetadata.decode(None, Some(&value)).unwrap_err().to_string();
    assert!(error.starts_with("number of values"), "{error}");
}
