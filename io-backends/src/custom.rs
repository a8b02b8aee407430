//! The types that only the author of a backend needs.
//!
//! An engine implements [`Backend`](crate::Backend) and [`RawFile`](crate::RawFile), and a wrapper implements [`Wrapper`]. The
//! [guide](crate::guides::custom_backends) has the steps.
//!
//! | Task | Items |
//! |---|---|
//! | Wrap another backend | [`Wrapper`], [`Wrapped`], [`Request`] |
//! | Describe a file, which selects its appender | [`FileCaps`], [`AppendPlan`], [`Space`] |
//! | Require aligned writes | [`Align`], [`aligned_bytes`] |
//! | Complete an operation later | [`Completer`], [`SlotTable`] |
//! | Map a file | [`MappedWords`], [`MappedRegion`], [`MapAccess`] |

pub use crate::align::Align;
pub use crate::append_plan::{AppendPlan, Space};
pub use crate::backend::FileCaps;
pub use crate::engine::slot_table::SlotTable;
pub use crate::os::aligned_buf::aligned_bytes;
pub use crate::os::mmap::{MapAccess, MappedRegion, MappedWords};
pub use crate::ticket::Completer;
pub use crate::wrapper::Wrapper;
pub use crate::wrapper::backend::Wrapped;
pub use crate::wrapper::request::{Outcome, Request};
