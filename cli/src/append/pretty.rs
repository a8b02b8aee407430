//! Joins the lines of a pretty-printed JSON object, as rpk and jq write it by default. Its first line is a lone `{`.

use super::json::outside_strings;
use super::line::LineError;

/// The lines of the current object.
#[derive(Debug, Default)]
pub(super) struct Pretty {
    text: Vec<u8>,
    /// The number of its braces that are open.
    depth: usize,
}

impl Pretty {
    /// Returns the text of the record that `line` completes, if any. The text has at most `limit` bytes.
    pub(super) fn join<'l>(
        &'l mut self,
        line: &'l [u8],
        limit: usize,
    ) -> Result<Option<&'l [u8]>, LineError> {
        if self.depth == 0 {
            if line.trim_ascii() != b"{" {
                return Ok(Some(line));
            }
            self.text.clear();
        }

        self.text.extend_from_slice(line);
        if self.text.len() > limit {
            return Err(LineError(format!(
                "the object exceeds {limit} bytes; raise --max-line-bytes to accept it"
            )));
        }

        for byte in outside_strings(line) {
            match byte {
                b'{' => self.depth += 1,
                b'}' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
        }
        if self.depth == 0 {
            return Ok(Some(&self.text));
        }

        self.text.push(b'\n');
        Ok(None)
    }

    /// Fails if the input has ended inside an object.
    pub(super) fn finish(&self) -> Result<(), LineError> {
        if self.depth > 0 {
            return Err(LineError("invalid JSON: the input ends inside an object".to_owned()));
        }
        Ok(())
    }
}
