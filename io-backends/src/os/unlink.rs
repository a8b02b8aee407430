//! Removes large files in steps.
//!
//! Freeing a gigabyte at once, and discarding its blocks, keeps the device from other syncs for up to half a second.
//!
//! A removed file is truncated only if it has no other link and a lease shows that no process has it open.
//! If a reader still holds it, the kernel frees it all at once when the reader closes it.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use rustix::fs::{FileType, OFlags};

use crate::os::located::{Link, Located};
use crate::os::platform;
use crate::sync::real::sleep;

/// The number of bytes freed at a time.
const STEP: u64 = 1 << 20;
/// The pause between steps, in which a waiting sync can run.
const PAUSE: Duration = Duration::from_micros(300);

/// Removes a file, and then truncates it in steps while `take_turn` returns a guard, which is held during the turn.
/// It also returns the number of steps in that turn.
///
/// A file that has another link, descriptor or map in any process is not truncated. Neither is one on a file system that
/// can hide its maps, such as overlayfs.
pub(crate) fn gradually<T>(at: &Located<'_>, take_turn: impl Fn() -> Option<(T, u64)>) -> io::Result<()> {
    let is_large = at
        .attributes(Link::Keep)
        .is_ok_and(|file| file.kind == FileType::RegularFile && file.allocated > 2 * STEP);
    // On overlayfs, opening the file for writing could also copy it.
    let has_steps = is_large && platform::file_system_at(at).owns_pages();
    let file = has_steps.then(|| at.open(OFlags::WRONLY).ok()).flatten();
    at.remove_file()?;
    let Some(file) = file else { return Ok(()) };
    // A concurrent `open` that has already found the name gets time to finish.
    sleep(PAUSE);
    let mut len =
        file.metadata().map_or(0, |metadata| if metadata.nlink() == 0 { metadata.len() } else { 0 });
    // Closing the file frees the rest.
    while len > STEP
        && let Some((turn, steps)) = take_turn()
        && platform::is_only_opener(&file)
    {
        len = len.div_ceil(STEP).saturating_sub(steps) * STEP;
        if file.set_len(len).is_err() {
            break;
        }
        drop(turn);
        sleep(PAUSE);
    }
    Ok(())
}

#[cfg(all(test, not(portable), not(loom)))]
mod tests {
    use std::cell::Cell;
    use std::fs;
    use std::io::Read;

    use super::*;

    #[test]
    fn only_a_file_without_other_users_is_truncated() {
        let dir = tempfile::tempdir().unwrap();
        let (path, link, contents) =
            (dir.path().join("0.log"), dir.path().join("backup"), vec![7; 4 * STEP as usize]);
        let remove = || {
            let steps = Cell::new(0);
            gradually(&Located::plain(&path), || (steps.replace(steps.get() + 1) < 100).then_some(((), 1)))
                .unwrap();
            assert!(!path.exists());
            steps.get()
        };
        fs::write(&path, &contents).unwrap();
        let shows_maps = platform::file_system(&fs::File::open(&path).unwrap()).owns_pages();
        assert_eq!(remove(), if shows_maps { 3 } else { 0 });

        fs::write(&path, &contents).unwrap();
        fs::hard_link(&path, &link).unwrap();
        remove();
        assert!(fs::read(&link).unwrap() == contents);

        fs::write(&path, &contents).unwrap();
        let (mut reader, mut read) = (fs::File::open(&path).unwrap(), Vec::new());
        remove();
        reader.read_to_end(&mut read).unwrap();
        assert!(read == contents);
    }
}
