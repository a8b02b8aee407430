//! Checks the lengths in a request before it is decoded.
//!
//! `kafka-protocol` allocates an array with the length that the request states, so a wrong length would abort the process.

use bytes::Buf;
use kafka_protocol::messages::ApiKey;

use self::Field::{Array, Fixed, Records, Text};

enum Field<'a> {
    /// Numbers with this total size.
    Fixed(usize),
    Text,
    Records,
    Array(&'a [Field<'a>]),
}

/// Returns whether `body` has all the elements that its arrays announce.
pub fn is_complete(key: ApiKey, version: i16, mut body: &[u8]) -> bool {
    let since = |first, size| if version >= first { size } else { 0 };
    let mut has = |fields: &[Field]| skip(fields, &mut body).is_some();

    match key {
        ApiKey::Metadata => has(&[Array(&[Text])]),
        ApiKey::Produce => has(&[Text, Fixed(6), Array(&[Text, Array(&[Fixed(4), Records])])]),
        ApiKey::ListOffsets => {
            has(&[Fixed(4 + since(2, 1)), Array(&[Text, Array(&[Fixed(12 + since(4, 4))])])])
        }
        ApiKey::Fetch => {
            let partition = [Fixed(16 + since(5, 8) + since(9, 4))];
            let forgotten_topics = [Array(&[Text, Array(&[Fixed(4)])])];
            has(&[Fixed(17 + since(7, 8)), Array(&[Text, Array(&partition)])])
                && (version < 7 || has(&forgotten_topics))
        }
        // The other bodies are not decoded.
        _ => true,
    }
}

fn skip(fields: &[Field], body: &mut &[u8]) -> Option<()> {
    for field in fields {
        // A negative length means null.
        let size = match field {
            Fixed(size) => *size,
            Text => body.try_get_i16().ok()?.max(0) as usize,
            Records => body.try_get_i32().ok()?.max(0) as usize,
            Array(element) => {
                let count = body.try_get_i32().ok()?;
                (0..count).try_for_each(|_| skip(element, body))?;
                0
            }
        };
        *body = body.get(size..)?;
    }
    Some(())
}
