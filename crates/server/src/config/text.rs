//! Decodes a settings file as UTF-8.
//!
//! Other encodings are rejected with instructions, not guessed: the same bytes differ between code
//! pages, and a misread name would identify a different server.

use std::{io, path::Path};

use kvraft_input::Limit;

/// Reads a settings file, and strips the byte-order mark that some editors add.
///
/// # Errors
/// The OS error or, for a file in another encoding, instructions for converting it.
pub fn read_settings(path: &Path) -> io::Result<String> {
    decode(Limit::CONFIG.read_file(path)?)
        .map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))
}

fn decode(bytes: Vec<u8>) -> Result<String, String> {
    // UTF-16 begins with a byte-order mark, or with a character that has a zero byte.
    let is_utf_16 = matches!(bytes[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, ..] | [_, 0, ..]);
    if is_utf_16 {
        return Err(
            "the file is saved as UTF-16 (\"Unicode\" in some editors): save it as UTF-8".into()
        );
    }
    let text = String::from_utf8(bytes).map_err(|error| {
        let (before, rest) = error.as_bytes().split_at(error.utf8_error().valid_up_to());
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let byte = rest.first().copied().unwrap_or_default();
        format!(
            "line {line} has the byte {byte:#04x}, which is not UTF-8; it may be saved as \
             Windows-1252 or Latin-1 (\"ANSI\" in some editors): save it as UTF-8"
        )
    })?;
    Ok(match text.strip_prefix('\u{feff}') {
        Some(unmarked) => unmarked.to_owned(),
        None => text,
    })
}

#[cfg(test)]
mod tests {
    use super::decode;

    const TEXT: &str = "name = \"a\"\ncluster-token = \"grün\"\n";

    #[test]
    fn byte_order_mark_is_ignored() {
        assert_eq!(decode(TEXT.into()).unwrap(), TEXT);
        assert_eq!(decode(format!("\u{feff}{TEXT}").into()).unwrap(), TEXT);
        assert_eq!(decode(Vec::new()).unwrap(), "");
    }

    #[test]
    fn error_names_the_encoding_and_the_fix() {
        let units = |text: &str| text.encode_utf16().collect::<Vec<_>>();
        let marked = format!("\u{feff}{TEXT}");
        for text in [TEXT, &marked] {
            let little = units(text).into_iter().flat_map(u16::to_le_bytes).collect();
            let big = units(text).into_iter().flat_map(u16::to_be_bytes).collect();
            for bytes in [little, big] {
                let error = decode(bytes).unwrap_err();
                assert!(error.contains("UTF-16") && error.contains("save it as UTF-8"), "{error}");
            }
        }
        let latin = TEXT.chars().map(|letter| u8::try_from(letter).unwrap()).collect();
        let error = decode(latin).unwrap_err();
        assert!(error.starts_with("line 2 has the byte 0xfc"), "{error}");
        assert!(error.contains("Windows-1252") && error.contains("save it as UTF-8"), "{error}");
    }
}
