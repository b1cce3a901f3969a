//! Reads the configuration file and the text files that it names.
//!
//! Windows editors prefix UTF-8 with a byte order mark, and Windows PowerShell redirects output as UTF-16 with one. All
//! of these give the same text. Errors never quote the contents.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The maximum size of a file. A bundle of all public root certificates has a quarter of this.
pub const MAX_FILE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("this is a SQLite database; check that this is the right file")]
    Database,
    #[error("the file is larger than {} MiB; check that this is the right file", MAX_FILE_BYTES >> 20)]
    TooLarge,
    #[error("line {line} is not UTF-8 text; save the file as UTF-8")]
    NotText { line: usize },
}

/// The decoded contents of a file. Deliberately not `Debug`, so that they cannot be logged.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct TextFile {
    /// U+FFFD replaces the bytes that could not be decoded.
    text: String,
    is_malformed: bool,
}

impl TextFile {
    /// Reads a file, which may be a pipe or a device.
    pub(crate) fn read(path: &Path) -> Result<Self, ReadError> {
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.starts_with(b"SQLite format 3\0") {
            return Err(ReadError::Database);
        }
        if bytes.len() > MAX_FILE_BYTES {
            return Err(ReadError::TooLarge);
        }
        let (text, _, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
        Ok(Self { text: text.into_owned(), is_malformed })
    }

    /// Returns the text, unless the file is in another encoding. A NUL indicates UTF-16 without a byte order mark.
    pub(crate) fn text(&self) -> Result<&str, ReadError> {
        let is_bad = |c| c == '\0' || (self.is_malformed && c == char::REPLACEMENT_CHARACTER);
        match self.text.lines().position(|line| line.contains(is_bad)) {
            Some(index) => Err(ReadError::NotText { line: index + 1 }),
            None => Ok(&self.text),
        }
    }

    /// Returns the text of a file whose comments may be in any encoding.
    pub(crate) fn lossy_text(&self) -> &str {
        &self.text
    }
}

/// Returns the lines that are not blank, trimmed and numbered from 1. Also strips the byte order marks that
/// concatenating files leaves in the middle.
pub(crate) fn trimmed_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let trimmed = lines.map(|line| line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'));
    (1..).zip(trimmed).filter(|(_, line)| !line.is_empty())
}

/// Returns [`trimmed_lines`], each terminated by LF, as parsers of PEM expect them.
pub(crate) fn normalize_lines(text: &str) -> String {
    trimmed_lines(text).flat_map(|(_, line)| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    fn read(bytes: &[u8]) -> Result<String, ReadError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Ok(TextFile::read(file.path())?.text()?.to_owned())
    }

    #[test]
    fn every_accepted_encoding_gives_the_same_text() {
        let text = "pässword 🔑\u{fffd}\r\n";
        let marked = format!("\u{feff}{text}");
        for saved in [text.into(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes), marked.into()] {
            assert_eq!(read(&saved).unwrap(), text, "{saved:?}");
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line() {
        let unmarked = utf16("token", u16::to_le_bytes);
        for (saved, expected) in
            [(&b"a\nb\np\xE4ssword"[..], 3), (&unmarked, 1), (b"\xFF\xFEa\0\n\0b", 2), (b"\xFF\xFE\x00\xD8", 1)]
        {
            assert!(matches!(read(saved), Err(ReadError::NotText { line }) if line == expected), "{saved:?}");
        }
    }

    #[test]
    fn database_of_any_size_is_recognized() {
        let database = [b"SQLite format 3\0".to_vec(), vec![0; MAX_FILE_BYTES]].concat();
        assert!(matches!(read(&database), Err(ReadError::Database)));
        assert!(matches!(read(&database[1..]), Err(ReadError::TooLarge)));
    }
}
