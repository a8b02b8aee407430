//! The read buffer of the verifier, which it shares with the read-only reader.

pub(super) use crate::read_only::file::{BufferedFile as Window, Result, field};
