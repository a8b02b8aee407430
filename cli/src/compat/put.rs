//! Line output without `std::fmt`, whose overhead would dominate the time per record.

use std::io::{self, Write};

use super::java;
use super::terminal::IS_TERMINAL;
use crate::ui;

/// Writes each argument in order, and returns from the caller on an error.
macro_rules! put {
    ($out:expr, $($piece:expr),+ $(,)?) => {{ $($crate::compat::put::Piece::put($piece, $out)?;)+ }};
}
pub(super) use put;

/// A value that can be written as Java prints it.
pub(super) trait Piece {
    fn put(self, out: &mut impl Write) -> io::Result<()>;
}

impl Piece for &str {
    #[inline]
    fn put(self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(self.as_bytes())
    }
}

/// Bytes are decoded as UTF-8.
impl Piece for &[u8] {
    #[inline]
    fn put(self, out: &mut impl Write) -> io::Result<()> {
        // A newline in a record must not look like the end of its line.
        if *IS_TERMINAL {
            return ui::escape(&*java::utf8(self)).as_str().put(out);
        }
        if self.is_ascii() { out.write_all(self) } else { java::utf8(self).put(out) }
    }
}

impl Piece for bool {
    fn put(self, out: &mut impl Write) -> io::Result<()> {
        (if self { "true" } else { "false" }).put(out)
    }
}

impl Piece for Option<i64> {
    fn put(self, out: &mut impl Write) -> io::Result<()> {
        match self {
            Some(value) => write!(out, "OptionalLong[{value}]"),
            None => "OptionalLong.empty".put(out),
        }
    }
}

macro_rules! integers {
    ($($int:ty),+) => {$(
        impl Piece for $int {
            #[inline]
            fn put(self, out: &mut impl Write) -> io::Result<()> {
                itoa::Buffer::new().format(self).put(out)
            }
        }
    )+};
}
integers!(i8, i16, i32, i64, u32, u64);
