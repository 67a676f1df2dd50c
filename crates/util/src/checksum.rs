//! A checksum for text files whose format has no room for one.
//!
//! Released versions reject unknown fields in these files, but ignore trailing white space. The checksum is
//! therefore a last line of 32 spaces and tabs, one for each bit of the text's CRC-32.

const LINE_BYTES: usize = 33;

fn line(text: &[u8]) -> impl Iterator<Item = u8> + use<> {
    let crc = crc32fast::hash(text);
    let bits = (0..32).map(move |bit| if crc >> bit & 1 == 1 { b'\t' } else { b' ' });
    std::iter::once(b'\n').chain(bits)
}

/// Appends the checksum of `text` to it.
#[must_use]
pub fn with_checksum(mut text: Vec<u8>) -> Vec<u8> {
    text.extend(line(&text));
    text
}

/// Whether `file` ends in a checksum that does not match its text. Released versions write none.
#[must_use]
pub fn fails_checksum(file: &[u8]) -> bool {
    file.split_last_chunk::<LINE_BYTES>()
        .is_some_and(|(text, last)| {
            // The checksum may itself be damaged.
            let blanks = last.iter().filter(|byte| byte.is_ascii_whitespace());
            blanks.count() > LINE_BYTES / 2 && !line(text).eq(*last)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_is_found_and_a_text_without_a_checksum_passes() {
        for text in ["", "[]", "0123456789abcdef0123456789abcdef 0 redis://a:1\n"] {
            let file = with_checksum(text.into());
            assert_eq!(file.trim_ascii_end(), text.trim_end().as_bytes());
            assert!(!fails_checksum(&file) && !fails_checksum(text.as_bytes()));
            for bit in 0..file.len() * 8 {
                let mut damaged = file.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(fails_checksum(&damaged), "{text}: bit {bit}");
            }
        }
    }
}
