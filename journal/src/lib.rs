#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod error;
mod file;
mod frame;
mod journal;
mod replay;
mod sync;

pub use error::Error;
pub use file::{FILE_NAMES, exists, remove};
pub use journal::Journal;
pub use replay::{Event, replay};
