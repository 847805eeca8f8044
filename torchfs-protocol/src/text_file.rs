//! Decodes lists, settings and secrets that people save. Editors and shells differ in encoding and line ends.

const MARK: &[u8] = "\u{feff}".as_bytes();

/// Returns text as UTF-8 without a byte order mark, with lines that end in LF. It may be in UTF-16 or UTF-32, and its
/// lines may end in CR or CR LF. Bytes of other encodings stay, so they spoil only their own line.
pub fn decode_text(bytes: Vec<u8>) -> Vec<u8> {
    with_line_feeds(narrowed(bytes), b'\n')
}

/// Decodes a list of paths like other text. A name may contain CR, so that ends a line only in a file without LF.
pub fn decode_paths(bytes: Vec<u8>) -> Vec<u8> {
    let text = narrowed(bytes);
    let lone_return = if text.contains(&b'\n') { b'\r' } else { b'\n' };
    with_line_feeds(text, lone_return)
}

/// Whether text has a byte order mark, or is in UTF-16 or UTF-32.
pub fn is_marked_or_wide(bytes: &[u8]) -> bool {
    bytes.starts_with(MARK) || wide_encoding(bytes).is_some()
}

fn narrowed(bytes: Vec<u8>) -> Vec<u8> {
    wide_encoding(&bytes).map(|encoding| encoding.decode(&bytes).into_bytes()).unwrap_or(bytes)
}

/// Replaces CR LF by LF, and each other CR by `lone_return`.
fn with_line_feeds(mut text: Vec<u8>, lone_return: u8) -> Vec<u8> {
    let (mut from, mut to) = (0, 0);
    while let Some(&byte) = text.get(from) {
        // Files that were joined have a mark at the start of a later line.
        if (to == 0 || text[to - 1] == b'\n') && text[from..].starts_with(MARK) {
            from += MARK.len();
            continue;
        }
        let is_pair = text[from..].starts_with(b"\r\n");
        from += 1 + usize::from(is_pair);
        text[to] = match byte {
            b'\r' if is_pair => b'\n',
            b'\r' => lone_return,
            byte => byte,
        };
        to += 1;
    }
    // DOS ends a file with Ctrl-Z.
    text.truncate(to - usize::from(text[..to].ends_with(b"\x1a")));
    text
}

/// Like [`decode_text`], with U+FFFD for bytes that are not UTF-8.
pub fn decode_lossy(bytes: Vec<u8>) -> String {
    String::from_utf8(decode_text(bytes)).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
}

/// UTF-16 or UTF-32.
struct WideEncoding {
    unit_bytes: usize,
    is_big_endian: bool,
}

/// Recognizes a byte order mark, or the zeros in two characters of ASCII.
fn wide_encoding(bytes: &[u8]) -> Option<WideEncoding> {
    let (unit_bytes, is_big_endian) = match bytes {
        [0xff, 0xfe, 0, 0, ..] => (4, false),
        [0, 0, 0xfe, 0xff, ..] => (4, true),
        [0xff, 0xfe, ..] | [1..0x80, 0, 1..0x80, 0, ..] => (2, false),
        [0xfe, 0xff, ..] | [0, 1..0x80, 0, 1..0x80, ..] => (2, true),
        _ => return None,
    };
    Some(WideEncoding { unit_bytes, is_big_endian })
}

impl WideEncoding {
    fn decode(&self, bytes: &[u8]) -> String {
        let append = |number: u32, byte: &u8| number << 8 | u32::from(*byte);
        let units = bytes.chunks(self.unit_bytes).map(|unit| match self.is_big_endian {
            _ if unit.len() < self.unit_bytes => u32::from(char::REPLACEMENT_CHARACTER),
            true => unit.iter().fold(0, append),
            false => unit.iter().rev().fold(0, append),
        });
        if self.unit_bytes == 4 {
            return units.map(|unit| char::from_u32(unit).unwrap_or(char::REPLACEMENT_CHARACTER)).collect();
        }
        char::decode_utf16(units.map(|unit| unit as u16)).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_encodings_and_line_ends_give_the_same_text() {
        let plain = "# größe 😀\n\na\n";
        for end in ["\n", "\r\n", "\r"] {
            let text = plain.replace('\n', end);
            let marked = format!("\u{feff}{text}");
            let mut forms: Vec<Vec<u8>> = vec![format!("{text}\x1a").into()];
            for text in [&text, &marked] {
                forms.push(text.clone().into());
                forms.push(text.encode_utf16().flat_map(u16::to_le_bytes).collect());
                forms.push(text.encode_utf16().flat_map(u16::to_be_bytes).collect());
            }
            forms.push(marked.chars().map(u32::from).flat_map(u32::to_le_bytes).collect());
            forms.push(marked.chars().map(u32::from).flat_map(u32::to_be_bytes).collect());
            forms.into_iter().for_each(|form| assert_eq!(decode_lossy(form), plain));
        }
        assert_eq!(decode_lossy("\u{feff}a\n\u{feff}b".into()), "a\nb");
        assert_eq!([b"a\rb\r\n", b"a\rb\rc"].map(|text| decode_paths(text.into())), [&b"a\rb\n"[..], b"a\nb\nc"]);
        assert_eq!(decode_text(b"# caf\xe9\ra".into()), b"# caf\xe9\na");
        assert_eq!(decode_lossy(b"\xff\xfea\0b".into()), "a\u{fffd}");
    }
}
