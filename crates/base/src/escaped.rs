//! Formats keys and values for logs, messages and pages.

use std::fmt::{self, Write as _};

/// Displays bytes as one line of text that can be searched for.
///
/// Valid UTF-8 is printed unchanged. Backslashes, invalid bytes and characters that would break or
/// reorder the line are escaped, so different inputs never produce the same text.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a>(pub &'a [u8]);

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for character in chunk.valid().chars() {
                if needs_escape(character) {
                    let mut buffer = [0; 4];
                    character.encode_utf8(&mut buffer).as_bytes().escape_ascii().fmt(out)?;
                } else {
                    out.write_char(character)?;
                }
            }
            chunk.invalid().escape_ascii().fmt(out)?;
        }
        Ok(())
    }
}

fn needs_escape(character: char) -> bool {
    // Unicode's line and paragraph separators, and its bidirectional overrides and isolates.
    let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    character == '\\' || character.is_control() || changes_layout
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_unchanged_and_other_bytes_are_escaped() {
        for text in ["user/müller", "it's \"quoted\"", "鍵/कुंजी/🔑", "mu\u{308}ller"]
        {
            assert_eq!(Escaped(text.as_bytes()).to_string(), text);
        }
        assert_eq!(Escaped(b"\0\n\x1b[2J\xc3\\x41").to_string(), r"\x00\n\x1b[2J\xc3\\x41");
        assert_eq!(Escaped("\u{85}\u{202e}".as_bytes()).to_string(), r"\xc2\x85\xe2\x80\xae");
    }
}
