//! The part of the page's address behind `?`: the key, and the directory that is shown.

use crate::exit::{CommandError, CommandResult};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use std::fs::File;
use std::io::Read;
use std::path::Path;
use torchfs_core::{IoContext, RemotePath};
use torchfs_protocol::meta::Name;
use torchfs_protocol::text_file::decode_text;

/// Limits of a key in a file. Nothing slows down guessing, so a key must be long.
const KEY_BYTES_MIN: usize = 16;
const KEY_BYTES_MAX: usize = 1024;

/// Maximum length of the path of a directory, as for system calls.
const PATH_BYTES_MAX: usize = 4096;

/// The bytes that links have as `%XX`.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

/// The secret that opens the page.
pub struct PageKey(Vec<u8>);

impl PageKey {
    pub fn random() -> Self {
        PageKey(format!("{:032x}", rand::random::<u128>()).into_bytes())
    }

    /// Reads a key. White space around it and a byte order mark are ignored.
    pub fn read(path: &Path) -> CommandResult<Self> {
        let mut text = Vec::new();
        let reading = File::open(path).and_then(|file| file.take(KEY_BYTES_MAX as u64 + 1).read_to_end(&mut text));
        reading.io(|| format!("read the key in {}", path.display()))?;
        let (is_long, text) = (text.len() > KEY_BYTES_MAX, decode_text(text));
        let key = text.trim_ascii();
        if key.len() < KEY_BYTES_MIN || is_long {
            let message = format!("{} must have {KEY_BYTES_MIN} to {KEY_BYTES_MAX} characters", path.display());
            return Err(CommandError::usage(message).hint("`openssl rand -hex 16` prints a key"));
        }
        Ok(PageKey(key.to_vec()))
    }

    /// Whether a query has this key. BLAKE3 compares its hashes in constant time.
    pub fn is_in(&self, query: &str) -> bool {
        parameter(query, "key").is_some_and(|given| blake3::hash(&given) == blake3::hash(&self.0))
    }

    /// The link to a directory, or to its entries behind a name. It is relative, so it also works behind a proxy.
    pub fn link(&self, path: &[u8], after: Option<&Name>) -> String {
        let mut link = format!("?key={}", percent_encode(&self.0, ENCODED));
        if path != b"/" {
            link += &format!("&path={}", percent_encode(path, ENCODED));
        }
        if let Some(name) = after {
            link += &format!("&after={}", percent_encode(name.as_bytes(), ENCODED));
        }
        link
    }
}

/// What a request asks for.
pub struct PageQuery {
    /// The directory.
    pub path: RemotePath,
    /// Its entries behind this name are shown.
    pub after: Option<Name>,
}

impl PageQuery {
    /// The error is a sentence for the user.
    pub fn parse(query: &str) -> Result<Self, String> {
        let path = parameter(query, "path").unwrap_or_default();
        if path.len() > PATH_BYTES_MAX {
            return Err(format!("path has {} bytes, and at most {PATH_BYTES_MAX} are possible", path.len()));
        }
        let after = parameter(query, "after").map(Name::new).transpose();
        Ok(PageQuery { path: RemotePath::new(&path), after: after.map_err(|error| format!("after: {error}"))? })
    }
}

/// The bytes of a parameter. A `+` stays, so that a key in Base64 can be pasted.
fn parameter(query: &str, name: &str) -> Option<Vec<u8>> {
    let value = query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(value).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_leads_to_any_name_and_has_no_markup() {
        let (key, path) = (PageKey(b"a+b=&c".to_vec()), b"/a b/\"><'&key=#%2f\xff\n");
        let after = Name::new("x&y").expect("a name");
        let link = key.link(path, Some(&after));
        assert!(!link.contains(['"', '\'', '<', '>', '#', ' ', '\n']), "{link}");
        let query = PageQuery::parse(&link[1..]).expect("parses");
        assert_eq!((query.path.bytes(), query.after.as_ref()), (&path[..], Some(&after)));
        assert!(key.is_in(&link[1..]) && key.is_in("path=/&key=a+b=%26c"));
        for wrong in ["", "key=", "key=a+b=", "key=a+b=%26cd", "monkey=a+b=%26c"] {
            assert!(!key.is_in(wrong), "{wrong}");
        }
    }

    #[test]
    fn a_short_key_is_refused_and_an_editor_changes_none() {
        let file = tempfile::NamedTempFile::new().expect("creates");
        std::fs::write(file.path(), "short               \n").expect("writes");
        assert!(PageKey::read(file.path()).is_err());
        let marked = "\u{feff}0123456789abcdef\r\n";
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [b" 0123456789abcdef\n".to_vec(), marked.into(), utf16] {
            std::fs::write(file.path(), bytes).expect("writes");
            assert!(PageKey::read(file.path()).is_ok_and(|key| key.is_in("key=0123456789abcdef")));
        }
    }
}
