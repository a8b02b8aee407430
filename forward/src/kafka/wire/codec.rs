//! The primitive types of Kafka's protocol.
//!
//! The crate `kafka-protocol` cannot replace them yet. Its version 0.18 allocates any array length that a reply states, so one
//! wrong byte aborts the process. Version 0.19 checks the length, but needs Rust 1.89.

use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Api {
    pub(super) key: i16,
    pub(super) version: i16,
    /// Whether lengths are varints, and each structure ends with tagged fields.
    is_flexible: bool,
}

impl Api {
    pub(super) const fn new(key: i16, version: i16) -> Api {
        Api { key, version, is_flexible: false }
    }

    pub(super) const fn flexible(key: i16, version: i16) -> Api {
        Api { key, version, is_flexible: true }
    }
}

pub(super) struct Request {
    api: Api,
    bytes: Vec<u8>,
}

impl Request {
    pub(super) fn new(api: Api) -> Request {
        // The client id has the same form in all versions.
        let mut request = Request { api: Api::new(api.key, api.version), bytes: vec![0; 4] };
        request.i16(api.key);
        request.i16(api.version);
        // One request is in flight at a time, so all have the same correlation id.
        request.i32(0);
        request.string("kseg-forward").expect("the client id is short");

        request.api = api;
        request.end_structure();
        request
    }

    pub(super) fn api(&self) -> Api {
        self.api
    }

    pub(super) fn i8(&mut self, value: i8) {
        self.bytes.extend(value.to_be_bytes());
    }

    pub(super) fn i16(&mut self, value: i16) {
        self.bytes.extend(value.to_be_bytes());
    }

    pub(super) fn i32(&mut self, value: i32) {
        self.bytes.extend(value.to_be_bytes());
    }

    pub(super) fn i64(&mut self, value: i64) {
        self.bytes.extend(value.to_be_bytes());
    }

    pub(super) fn count(&mut self, count: usize) -> io::Result<()> {
        if !self.api.is_flexible {
            self.i32(count.try_into().map_err(io::Error::other)?);
            return Ok(());
        }

        let mut rest = count + 1;
        while rest >= 0x80 {
            self.bytes.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        self.bytes.push(rest as u8);
        Ok(())
    }

    pub(super) fn string(&mut self, text: &str) -> io::Result<()> {
        let len =
            text.len().try_into().map_err(|_| io::Error::other("a name or value is longer than 32 KiB"))?;
        if self.api.is_flexible {
            self.count(text.len())?;
        } else {
            self.i16(len);
        }

        self.bytes.extend(text.as_bytes());
        Ok(())
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.count(bytes.len())?;
        self.bytes.extend(bytes);
        Ok(())
    }

    /// Writes that a structure has no tagged fields.
    pub(super) fn end_structure(&mut self) {
        if self.api.is_flexible {
            self.bytes.push(0);
        }
    }

    /// Returns the request with its size.
    pub(super) fn finish(mut self) -> Vec<u8> {
        self.end_structure();
        let size = u32::try_from(self.bytes.len() - 4).expect("a request is small");
        self.bytes[..4].copy_from_slice(&size.to_be_bytes());
        self.bytes
    }
}

/// A reply without its size.
pub(super) struct Reply {
    api: Api,
    bytes: Vec<u8>,
    position: usize,
}

impl Reply {
    pub(super) fn new(api: Api, bytes: Vec<u8>) -> io::Result<Reply> {
        let mut reply = Reply { api, bytes, position: 0 };
        let _correlation_id = reply.i32()?;
        reply.end_structure()?;
        Ok(reply)
    }

    fn take(&mut self, len: usize) -> io::Result<&[u8]> {
        let taken = self.bytes[self.position..]
            .get(..len)
            .ok_or_else(|| io::Error::other("the reply is incomplete"))?;
        self.position += len;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("the slice has the length"))
    }

    #[cfg(feature = "tls")]
    pub(super) fn i8(&mut self) -> io::Result<i8> {
        self.array().map(i8::from_be_bytes)
    }

    pub(super) fn i16(&mut self) -> io::Result<i16> {
        self.array().map(i16::from_be_bytes)
    }

    pub(super) fn i32(&mut self) -> io::Result<i32> {
        self.array().map(i32::from_be_bytes)
    }

    pub(super) fn i64(&mut self) -> io::Result<i64> {
        self.array().map(i64::from_be_bytes)
    }

    fn varint(&mut self) -> io::Result<usize> {
        let mut value = 0;
        for shift in [0, 7, 14, 21] {
            let [byte] = self.array()?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(io::Error::other("a length exceeds that of the reply"))
    }

    /// Reads the length of an array. A null array is empty.
    pub(super) fn count(&mut self) -> io::Result<usize> {
        if self.api.is_flexible {
            return Ok(self.varint()?.saturating_sub(1));
        }
        Ok(self.i32()?.try_into().unwrap_or(0))
    }

    pub(super) fn string(&mut self) -> io::Result<Option<String>> {
        let len =
            if self.api.is_flexible { self.varint()?.checked_sub(1) } else { self.i16()?.try_into().ok() };
        let Some(len) = len else { return Ok(None) };
        Ok(Some(String::from_utf8_lossy(self.take(len)?).into_owned()))
    }

    pub(super) fn bytes(&mut self) -> io::Result<&[u8]> {
        let len = self.count()?;
        self.take(len)
    }

    /// Skips the tagged fields of a structure.
    pub(super) fn end_structure(&mut self) -> io::Result<()> {
        let count = if self.api.is_flexible { self.varint()? } else { 0 };
        for _ in 0..count {
            let _tag = self.varint()?;
            let len = self.varint()?;
            self.take(len)?;
        }
        Ok(())
    }
}
