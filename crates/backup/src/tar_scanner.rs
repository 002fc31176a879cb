//! Finds the boundaries between the entries of a streamed tar archive, where the archive can be split.

/// The size of a tar header, and the unit to which contents are padded.
const BLOCK: u64 = 512;
/// The header field with the size of the contents.
const SIZE: std::ops::Range<usize> = 124..136;

/// The position within the current entry of a streamed tar archive.
#[derive(Debug, Default)]
pub(super) struct TarScanner {
    /// The bytes of the next header that have been received.
    header: Vec<u8>,
    /// The number of remaining bytes in the current entry.
    rest: u64,
}

impl TarScanner {
    /// Whether an entry has just ended.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.rest == 0 && self.header.is_empty()
    }

    /// Consumes bytes, at most up to the end of an entry. Returns the number of bytes consumed.
    pub(super) fn advance(&mut self, bytes: &[u8]) -> usize {
        let mut passed = 0;
        while passed < bytes.len() {
            let left = &bytes[passed..];
            if self.rest > 0 {
                let taken = left.len().min(usize::try_from(self.rest).unwrap_or(usize::MAX));
                self.rest -= taken as u64;
                passed += taken;
            } else {
                let taken = left.len().min(BLOCK as usize - self.header.len());
                self.header.extend_from_slice(&left[..taken]);
                passed += taken;
                if self.header.len() < BLOCK as usize {
                    continue;
                }
                self.rest = size(&self.header[SIZE]).next_multiple_of(BLOCK);
                self.header.clear();
            }
            if self.is_at_boundary() {
                break;
            }
        }
        passed
    }
}

/// Parses a tar size: octal digits or, for large sizes, a binary number after a byte with its high bit set.
fn size(field: &[u8]) -> u64 {
    if field.first().is_some_and(|byte| byte & 0x80 != 0) {
        return field[4..].iter().fold(0, |size, byte| (size << 8) | u64::from(*byte));
    }
    let digits = field.iter().filter(|byte| (b'0'..=b'7').contains(byte));
    digits.fold(0, |size, byte| (size << 3) | u64::from(byte - b'0'))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// However the input is chunked, an archive can be split after each entry, and the pieces are valid archives.
        #[test]
        fn an_archive_split_at_entry_boundaries_yields_valid_archives(
            sizes in prop::collection::vec(0_usize..3000, 1..20),
            step in 1_usize..2000,
        ) {
            let mut archive = tar::Builder::new(Vec::new());
            for (number, size) in sizes.iter().enumerate() {
                let mut header = tar::Header::new_ustar();
                header.set_size(*size as u64);
                header.set_cksum();
                archive.append_data(&mut header, format!("file-{number}"), &vec![7; *size][..]).unwrap();
            }
            let bytes = archive.into_inner().unwrap();
            let bytes = &bytes[..bytes.len() - 2 * BLOCK as usize];
            let (mut scanner, mut pieces, mut piece) = (TarScanner::default(), Vec::new(), Vec::new());
            for mut chunk in bytes.chunks(step) {
                while !chunk.is_empty() {
                    let (passed, left) = chunk.split_at(scanner.advance(chunk));
                    piece.extend_from_slice(passed);
                    chunk = left;
                    if scanner.is_at_boundary() {
                        pieces.push(std::mem::take(&mut piece));
                    }
                }
            }
            prop_assert_eq!(pieces.len(), sizes.len());
            for (number, piece) in pieces.iter().enumerate() {
                let mut archive = tar::Archive::new(&piece[..]);
                let entry = archive.entries().unwrap().next().unwrap().unwrap();
                prop_assert_eq!(entry.path().unwrap().display().to_string(), format!("file-{number}"));
                prop_assert_eq!(entry.size(), sizes[number] as u64);
            }
        }
    }

    #[test]
    fn octal_and_binary_entry_sizes_are_parsed() {
        let mut header = tar::Header::new_ustar();
        header.set_size(20 << 30);
        assert_eq!(size(&header.as_bytes()[SIZE]), 20 << 30);
        header.set_size(1 << 30);
        assert_eq!(size(&header.as_bytes()[SIZE]), 1 << 30);
    }
}
