//! Copying an I/O error that several callers must receive.

use std::io;

use kseg_io_backends::{IoError, Verdict};

use super::Error;

/// Returns an error with the same call, path, range, cause and verdict.
pub(crate) fn copy_of(error: &IoError) -> IoError {
    let source = match error.io_error().raw_os_error() {
        Some(number) => io::Error::from_raw_os_error(number),
        None => io::Error::new(error.kind(), error.io_error().to_string()),
    };

    let copy = IoError::new(error.op(), error.path(), source).with_verdict(error.verdict());
    match error.at().zip(error.size()) {
        Some((at, size)) => copy.with_range(at, size),
        None => copy,
    }
}

/// Returns a copy of a failed write or sync, for one of the callers that have shared it.
pub(crate) fn device_error(cause: &IoError) -> Error {
    copy_of(cause).with_verdict(Verdict::Damaged).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_the_position_of_the_failed_call() {
        let error = IoError::new("write", "0.log", io::Error::from_raw_os_error(5)).with_range(4096, 100);

        let copy = copy_of(&error);

        assert_eq!((copy.at(), copy.size()), (Some(4096), Some(100)));
        assert_eq!(copy.to_string(), error.to_string());
    }
}
