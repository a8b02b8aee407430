//! Parses the size limits that make a command delete data.
//!
//! A number from 2 to 999 without a unit is refused, because the unit is probably missing.

use kseg_io_backends::internal::units::parse_size;

/// Parses a size, and refuses a small number that has probably lost its unit. The limits 0 and 1 keep as little as possible.
pub(crate) fn parse_limit(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    if (2..1000).contains(&bytes) && !text.trim_end().ends_with(char::is_alphabetic) {
        return Err(format!("a limit this small needs a unit; write {bytes}B, {bytes}MB or {bytes}GiB"));
    }
    Ok(bytes)
}
