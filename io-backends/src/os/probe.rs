//! The error for a failed probe of a kernel or file system feature.

use std::error::Error;
use std::fmt;
use std::io;

/// An error indicating that a requested I/O feature is not available on this system.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Unavailable {
    /// The requested feature, such as `"io_uring"`, `"direct"` or `"dontcache"`.
    pub what: &'static str,
    /// The system call that was used to test for the feature.
    pub probe: &'static str,
    /// The call's error number, or `None` if it succeeded but did not report support.
    pub errno: Option<i32>,
    /// Advice on how to enable the feature or do without it.
    pub remedy: &'static str,
}

/// Prints the message, because `main` shows a returned error in this form.
impl fmt::Debug for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Unavailable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is unavailable: {} ", self.what, self.probe)?;
        match self.errno {
            Some(errno) => write!(f, "failed with {}", io::Error::from_raw_os_error(errno))?,
            None => f.write_str("does not report support")?,
        }
        write!(f, "; {}", self.remedy)
    }
}

impl Error for Unavailable {}

impl From<Unavailable> for io::Error {
    fn from(unavailable: Unavailable) -> Self {
        io::Error::new(io::ErrorKind::Unsupported, unavailable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn main_prints_the_message_and_its_cause() {
        let error = Unavailable { what: "io_uring", probe: "setup", errno: Some(1), remedy: "use `std`" };

        let expected =
            "io_uring is unavailable: setup failed with Operation not permitted (os error 1); use `std`";
        assert_eq!(format!("{error:?}"), expected);
    }
}
