//! A wrapper that makes the appenders of a custom backend prepare their space, as an option does for a built-in one.

use kseg_io_backends::RawFile;
use kseg_io_backends::custom::{FileCaps, Space, Wrapper};

#[derive(Debug)]
pub(super) struct WithSpace(pub(super) Space);

impl Wrapper for WithSpace {
    const CHANGES_BYTES: bool = false;

    fn caps(&self, file: &dyn RawFile) -> FileCaps {
        let mut caps = file.caps();
        caps.plan.space = self.0;
        caps.plan.zeroed_auto = false;
        caps.plan.pads_streams = false;
        caps
    }
}
