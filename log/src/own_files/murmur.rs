//! The hash of Kafka's partitioner, which also shortens a topic's name in that of a file.

/// Returns the 32-bit MurmurHash2 of `key` with Kafka's seed.
pub fn murmur2(key: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    let mix = |value: u32| value.wrapping_mul(0x5bd1_e995);
    let little_endian = |bytes: &[u8]| bytes.iter().rfold(0, |word, &byte| word << 8 | u32::from(byte));
    let (words, tail) = key.as_chunks::<4>();
    let mut hash = words.iter().fold(SEED ^ key.len() as u32, |hash, word| {
        let word = mix(little_endian(word));
        mix(hash) ^ mix(word ^ (word >> 24))
    });
    if !tail.is_empty() {
        hash = mix(hash ^ little_endian(tail));
    }
    hash = mix(hash ^ (hash >> 13));
    hash ^ (hash >> 15)
}
