//! Splits a trace file into lines, so that the file need not be in memory as a whole.

use std::io::{self, BufRead};

/// A line of a trace file.
pub(crate) struct Line {
    /// The 1-based number.
    pub(crate) number: u64,
    /// The text, without its line ending. Invalid bytes are replaced, because GoVector copies any
    /// bytes of a message.
    pub(crate) text: String,
    /// Whether the line has a line ending.
    pub(crate) is_terminated: bool,
    /// The offset of the first invalid byte, unless the file merely ends within a character.
    pub(crate) invalid_offset: Option<usize>,
}

impl Line {
    fn decode(number: u64, bytes: &[u8]) -> Self {
        let (mut text, invalid_offset) = match str::from_utf8(bytes) {
            Ok(text) => (text.to_owned(), None),
            Err(error) => {
                let offset = error.error_len().map(|_| error.valid_up_to());
                (String::from_utf8_lossy(bytes).into_owned(), offset)
            }
        };
        let is_terminated = text.ends_with('\n');
        if is_terminated {
            text.truncate(text.len() - if text.ends_with("\r\n") { 2 } else { 1 });
        }
        // Any line can have a byte order mark, because logs are concatenated.
        let mark_size_bytes = text.len() - text.trim_start_matches('\u{feff}').len();
        text.drain(..mark_size_bytes);
        Self { number, text, is_terminated, invalid_offset }
    }

    pub(crate) fn is_blank(&self) -> bool {
        self.text.trim_start().is_empty()
    }
}

/// Passes the lines of `input` to `parse`. The input is UTF-8, or UTF-16 with a byte order mark, as
/// PowerShell's `>` writes it.
pub(crate) fn parse_lines<T>(
    input: &mut dyn BufRead,
    parse: impl FnOnce(&mut dyn Iterator<Item = Line>) -> T,
) -> io::Result<T> {
    let read_unit = match input.fill_buf()? {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return parse_utf8_lines(input, parse),
    };
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    let units: Vec<u16> = bytes.as_chunks().0.iter().copied().map(read_unit).collect();
    drop(bytes);
    let text = String::from_utf16_lossy(&units);
    drop(units);
    parse_utf8_lines(&mut text.as_bytes(), parse)
}

fn parse_utf8_lines<T>(
    input: &mut dyn BufRead,
    parse: impl FnOnce(&mut dyn Iterator<Item = Line>) -> T,
) -> io::Result<T> {
    let mut bytes = Vec::new();
    let mut failure = None;
    let lines = (1..).map_while(|number| {
        bytes.clear();
        match input.read_until(b'\n', &mut bytes) {
            Ok(0) => None,
            Ok(_) => Some(Line::decode(number, &bytes)),
            Err(error) => {
                failure = Some(error);
                None
            }
        }
    });
    let parsed = parse(&mut lines.fuse());
    failure.map_or(Ok(parsed), Err)
}
