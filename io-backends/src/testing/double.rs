//! The parts that [`Metered`](crate::Metered), [`Watched`](crate::Watched) and [`Faulty`](crate::Faulty) share.

use std::path::Path;

use crate::wrapper::request::Call;

/// Returns whether the test doubles see `call`. They ignore the calls that a disk takes no part in, or that only give a hint.
pub(super) fn is_visible(call: Call) -> bool {
    !matches!(call, Call::Claim | Call::CheckDir | Call::Hint)
}

/// Returns the part of the file name after the last dot, or an empty string if there is no dot.
pub(super) fn role(path: &Path) -> &str {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    name.rsplit_once('.').map_or("", |(_, role)| role)
}

/// Implements `Backend` for a type whose field `inner` is a `Wrapped` backend.
macro_rules! backend_by_inner {
    ($double:ty) => {
        impl Backend for $double {
            fn name(&self) -> &str {
                self.inner.name()
            }

            fn names(&self) -> &dyn Namespace {
                self.inner.names()
            }

            fn open(&self, path: &Path, how: OpenHow) -> Result<Arc<dyn RawFile>, IoError> {
                self.inner.open(path, how)
            }

            fn check_dir(&self, dir: &Path) -> Result<(), IoError> {
                self.inner.check_dir(dir)
            }
        }
    };
}
pub(super) use backend_by_inner;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_of_a_file_is_its_last_extension() {
        for (path, expected) in [
            ("d-0/00000000000000000000.log", "log"),
            ("00000000000000000000.timeindex", "timeindex"),
            ("d.d/00000000000000000000.log.deleted", "deleted"),
            ("d/.lock", "lock"),
            ("d.d/recovery-point-offset-checkpoint", ""),
            ("", ""),
        ] {
            assert_eq!(role(Path::new(path)), expected);
        }
    }
}
