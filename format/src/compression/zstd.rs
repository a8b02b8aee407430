//! zstd: a sequence of standard zstd frames.
//!
//! | payload | result |
//! |---|---|
//! | empty | empty output |
//! | complete frames, including skippable ones | their contents |
//! | a truncated first frame | error |
//! | a complete frame, then bytes that are not a frame | error |
//! | a complete frame, then a truncated frame | all complete blocks, without an error |
//!
//! The last row matches zstd-jni, which resets its "frame finished" flag only when it reads the next
//! [`PIECE_LEN`] bytes. A truncated frame that crosses such a boundary is an error.
//!
//! Like zstd-jni, the encoder writes one frame in streaming mode, with no content size or checksum. It
//! flushes before ending, so the last block is empty. One-shot compression would be slightly faster and use a
//! third of the memory, but would not match Kafka's output.

use std::borrow::Cow;
use std::cell::Cell;

use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;
use zstd::zstd_safe::{
    CCtx, CParameter, DCtx, ErrorCode, InBuffer, OutBuffer, ResetDirective, SafeResult, get_error_name,
};

use super::{Fault, Output, Sink};

/// The size of zstd-jni's input buffer.
const PIECE_LEN: usize = 131_075;

const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The maximum accepted window size.
pub(super) const WINDOW_LEN_MAX: u64 = 128 * 1024 * 1024;
/// The library's result if it cannot allocate the window. Results are negated error codes.
const ALLOCATION_FAILED: ErrorCode =
    (ZSTD_ErrorCode::ZSTD_error_memory_allocation as ErrorCode).wrapping_neg();
/// The default compression level.
pub(super) const LEVEL_DEFAULT: i32 = 3;
/// Table sizes for small inputs at the default level: maximum input size, hash log and chain log. These are
/// the library's choices for a known input size. Streaming would otherwise use the largest tables, which
/// slows down small batches.
const SMALL_TABLES: [(usize, u32, u32); 2] = [(16 * 1024, 15, 14), (128 * 1024, 16, 15)];
/// The block types that are not stored raw.
const BLOCK_REPEATED: u8 = 1;
const BLOCK_COMPRESSED: u8 = 2;
/// The maximum decompressed size of a block.
const BLOCK_LEN_MAX: usize = 128 * 1024;
const BLOCK_HEADER_LEN: usize = 3;
const CHECKSUM_LEN: usize = 4;
/// The largest expansion ratio for which one-shot decoding reserves memory.
const EXPANSION_GUESS: usize = 64;

/// Bounds on the output space reserved per streaming step.
const STEP_MIN: usize = 16 * 1024;
const STEP_MAX: usize = 4 * 1024 * 1024;

/// The largest context that a thread keeps for its next batch. The default level needs about 4 MiB.
const KEPT_LEN_MAX: usize = 16 * 1024 * 1024;

thread_local! {
    // Setting up a context costs as much as a small batch.
    static DECODER: Cell<Option<DCtx<'static>>> = const { Cell::new(None) };
    static ENCODER: Cell<Option<CCtx<'static>>> = const { Cell::new(None) };
}

/// Decodes all frames.
pub(super) struct Decoder {
    at: usize,
    /// The context, returned to the thread's cache on drop. `None` for empty input.
    context: Option<DCtx<'static>>,
    /// Whether the decoder is in the middle of a frame.
    inside: bool,
    /// The end of the last whole frame.
    whole_until: Option<usize>,
}

impl Decoder {
    pub(super) fn open(input: &[u8]) -> Result<Decoder, Fault> {
        let mut decoder = Decoder { at: 0, context: None, inside: false, whole_until: None };
        if !input.is_empty() {
            let kept = DECODER.try_with(Cell::take).ok().flatten();
            decoder.context = kept.or_else(DCtx::try_create);
            if decoder.context.is_none() {
                return Err(Fault::OutOfMemory(None));
            }
        }
        Ok(decoder)
    }

    /// Decodes one chunk and returns `true` if more may follow.
    pub(super) fn step(&mut self, input: &[u8], sink: &mut Sink<'_>) -> Result<bool, Fault> {
        let begin = self.at;
        let Some(context) = &mut self.context else { return Ok(false) };
        if !self.inside {
            if begin == input.len() {
                return Ok(false);
            }
            if let Some(len) = window_len(&input[begin..]).filter(|len| *len > WINDOW_LEN_MAX) {
                return Err(Fault::Window { at: begin, size: len });
            }
            if begin == 0 && decode_one_shot(context, input, sink) {
                self.at = input.len();
                return Ok(false);
            }
            reset(context.reset(ResetDirective::SessionOnly))?;
            self.inside = true;
        }
        match piece(context, input, &mut self.at, sink)? {
            Piece::Inside => {}
            Piece::End => {
                self.whole_until = Some(self.at);
                self.inside = false;
            }
            Piece::Cut => {
                let last_piece = (input.len() - 1) / PIECE_LEN * PIECE_LEN;
                if self.whole_until.is_none_or(|end| end <= last_piece) {
                    return Err(Fault::unexpected(
                        input.len(),
                        "frame",
                        "more data",
                        "the end of the payload",
                    ));
                }
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Drop for Decoder {
    fn drop(&mut self) {
        if let Some(context) = self.context.take().filter(|context| context.sizeof() <= KEPT_LEN_MAX) {
            // Skip caching if the thread is exiting.
            let _ = DECODER.try_with(|kept| kept.set(Some(context)));
        }
    }
}

/// Encodes one frame. A `level` of `None` selects level 3.
pub(super) fn compress(level: Option<i32>, input: &[u8], out: &mut Output) -> Result<(), Cow<'static, str>> {
    let kept = ENCODER.try_with(Cell::take).ok().flatten();
    let Some(mut context) = kept.or_else(CCtx::try_create) else {
        return Err("failed to allocate a compressor".into());
    };
    let compressed = frame(&mut context, level.unwrap_or(LEVEL_DEFAULT), input, out);
    if context.sizeof() <= KEPT_LEN_MAX {
        let _ = ENCODER.try_with(|kept| kept.set(Some(context)));
    }
    compressed.map_err(|code| get_error_name(code).into())
}

/// The state of a frame after decoding a chunk.
enum Piece {
    Inside,
    End,
    /// The input ended before the frame did.
    Cut,
}

/// Decodes a single-frame payload directly into `sink`, avoiding a copy through the library's window. Returns
/// `false` with no output if that fails. The streaming decoder then runs and reports any error.
fn decode_one_shot(context: &mut DCtx<'_>, input: &[u8], sink: &mut Sink<'_>) -> bool {
    let Some(most) = contents_len_max(input) else { return false };
    // The streaming decoder would also decode a whole block at once.
    if most > sink.step_max.max(BLOCK_LEN_MAX) {
        return false;
    }
    let room = most.min(input.len().saturating_mul(EXPANSION_GUESS)).min(sink.limit);
    let decoded = sink.append(room, |out| context.decompress(out, input).is_ok() && out.len() <= most);
    let decoded = matches!(decoded, Ok(true));
    if !decoded {
        sink.len = 0;
    }
    decoded
}

/// Decodes a chunk of the frame and advances `at`.
fn piece(context: &mut DCtx<'_>, input: &[u8], at: &mut usize, sink: &mut Sink<'_>) -> Result<Piece, Fault> {
    // Allow one extra byte to detect output over the limit.
    let step = (input.len() * 3).max(sink.produced()).clamp(STEP_MIN, STEP_MAX);
    let step = step.min(sink.step_max).min(sink.room().saturating_add(1));
    let mut source = InBuffer { src: input, pos: *at };
    let (hint, full) = sink.append(step, |out| {
        let before = out.len();
        let mut destination = OutBuffer::around_pos(out, before);
        let hint = context.decompress_stream(&mut destination, &mut source);
        (hint, destination.pos() == destination.capacity())
    })?;
    *at = source.pos();
    match hint {
        Ok(0) => Ok(Piece::End),
        // The library leaves output space unused only if it has run out of input.
        Ok(_) if !full => Ok(Piece::Cut),
        Ok(_) => Ok(Piece::Inside),
        Err(ALLOCATION_FAILED) => Err(Fault::OutOfMemory(None)),
        Err(code) => Err(Fault::undecodable(*at, "frame", get_error_name(code))),
    }
}

/// Returns the window size of the first frame, or `None` if its header is truncated or it is not a data
/// frame.
fn window_len(bytes: &[u8]) -> Option<u64> {
    let rest = bytes.strip_prefix(&MAGIC)?;
    let (descriptor, rest) = rest.split_first()?;
    if descriptor & 0x20 == 0 {
        let window = rest.first()?;
        let base = 1 << (10 + (window >> 3));
        return Some(base + base / 8 * u64::from(window & 7));
    }
    // In a single-segment frame, the window size is the content size, which follows the dictionary id.
    let rest = rest.get([0, 1, 2, 4][usize::from(descriptor & 3)]..)?;
    let mut len = 0;
    for byte in rest.get(..1 << (descriptor >> 6))?.iter().rev() {
        len = len << 8 | u64::from(*byte);
    }
    Some(if descriptor >> 6 == 1 { len + 256 } else { len })
}

/// Returns an upper bound on the decompressed size if `bytes` is exactly one data frame. Returns `None` if
/// the content may exceed the window or a block is too large, because only the streaming decoder rejects some
/// of those frames.
fn contents_len_max(bytes: &[u8]) -> Option<usize> {
    let window = usize::try_from(window_len(bytes)?).ok()?;
    let descriptor = *bytes.get(MAGIC.len())?;
    let single = descriptor & 0x20 != 0;
    if !single && window < BLOCK_LEN_MAX {
        return None;
    }
    let content_len = match descriptor >> 6 {
        0 => usize::from(single),
        code => 1 << code,
    };
    // Skip the window byte (absent in single-segment frames) and the dictionary id.
    let dictionary_len = [0, 1, 2, 4][usize::from(descriptor & 3)];
    let mut at = MAGIC.len() + 1 + usize::from(!single) + dictionary_len + content_len;
    let block_len_max = window.min(BLOCK_LEN_MAX);
    let (mut most, mut last) = (0, false);
    while !last {
        let [low, middle, high] = *bytes.get(at..)?.first_chunk()?;
        let size = usize::from(low >> 3) | usize::from(middle) << 5 | usize::from(high) << 13;
        if size > block_len_max {
            return None;
        }
        last = low & 1 != 0;
        let (len, contents) = match low >> 1 & 3 {
            BLOCK_REPEATED => (1, size),
            BLOCK_COMPRESSED => (size, block_len_max),
            _ => (size, size),
        };
        at += BLOCK_HEADER_LEN + len;
        most += contents;
    }
    if descriptor & 0x04 != 0 {
        at += CHECKSUM_LEN;
    }
    // In a single-segment frame, the window size is the content size.
    let most = if single { window } else { most };
    (at == bytes.len() && most <= window).then_some(most)
}

fn frame(context: &mut CCtx<'_>, level: i32, input: &[u8], out: &mut Output) -> Result<(), ErrorCode> {
    context.reset(ResetDirective::SessionAndParameters)?;
    context.set_parameter(CParameter::CompressionLevel(level))?;
    let small = SMALL_TABLES.iter().find(|(len, ..)| level == LEVEL_DEFAULT && input.len() <= *len);
    if let Some((_, hash, chain)) = small {
        context.set_parameter(CParameter::HashLog(*hash))?;
        context.set_parameter(CParameter::ChainLog(*chain))?;
    }
    let mut source = InBuffer::around(input);
    let step = (input.len() / 2).clamp(STEP_MIN, STEP_MAX);
    // Compress, flush and end the frame, repeating each step until it is done.
    while source.pos() < input.len() {
        write(out, step, |room| context.compress_stream(room, &mut source))?;
    }
    while write(out, step, |room| context.flush_stream(room))? != 0 {}
    while write(out, step, |room| context.end_stream(room))? != 0 {}
    Ok(())
}

/// Lets `encode` write into `step` new bytes of `out`.
fn write(
    out: &mut Output,
    step: usize,
    encode: impl FnOnce(&mut OutBuffer<'_, [u8]>) -> SafeResult,
) -> SafeResult {
    let mut destination = OutBuffer::around(out.room(step));
    let left = encode(&mut destination);
    let written = destination.pos();
    out.advance(written);
    left
}

fn reset(result: SafeResult) -> Result<(), Fault> {
    match result {
        Ok(_) => Ok(()),
        Err(code) => Err(Fault::Broken { at: 0, what: get_error_name(code).into() }),
    }
}

#[cfg(test)]
mod tests;
