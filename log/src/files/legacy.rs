//! Converts the files of earlier formats to the present one, in memory.

mod state;

pub(crate) use self::state::state_record;
