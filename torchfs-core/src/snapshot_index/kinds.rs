//! The *kind* of a row is the extension of its name. The head counts rows by kind, so a selection by suffix reads no block.

use serde::{Deserialize, Serialize};

/// What macOS has added to a directory or an archive.
const OF_MACOS: u8 = 0;

/// A name whose extension has no number.
pub(super) const OTHER: u8 = 1;

/// The kind of the first extension.
const FIRST: u8 = 2;

/// The longest extension with a number, with its dot.
const EXTENSION_BYTES_MAX: usize = 16;

/// The extensions of a table in lower case, in the order of their kinds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Kinds {
    extensions: Vec<String>,
    /// Whether further extensions have found no room.
    is_full: bool,
}

/// A choice of kinds.
#[derive(Clone, Debug)]
pub(super) struct KindSet([bool; 256]);

/// Whether macOS has added the file with this relative path to a directory or an archive.
pub fn is_of_macos(path: &[u8]) -> bool {
    let mut names = path.rsplit(|&byte| byte == b'/');
    names.next().is_some_and(|name| name.starts_with(b"._") || name == b".DS_Store")
        || names.any(|it| it == b"__MACOSX")
}

fn extension(path: &[u8]) -> Option<&str> {
    let dot = path.iter().rposition(|&byte| matches!(byte, b'.' | b'/')).filter(|&at| path[at] == b'.')?;
    std::str::from_utf8(&path[dot..]).ok().filter(|text| text.len() <= EXTENSION_BYTES_MAX && text.is_ascii())
}

impl Kinds {
    fn find(&self, extension: &str) -> Option<u8> {
        let at = self.extensions.iter().position(|known| known.eq_ignore_ascii_case(extension))?;
        u8::try_from(at).ok()?.checked_add(FIRST)
    }

    /// The kind of a path that was [added](Kinds::add).
    pub fn of(&self, path: &[u8]) -> u8 {
        if is_of_macos(path) { OF_MACOS } else { extension(path).and_then(|it| self.find(it)).unwrap_or(OTHER) }
    }

    pub fn add(&mut self, path: &[u8]) -> u8 {
        let kind = self.of(path);
        let Some(new) = extension(path).filter(|_| kind == OTHER) else { return kind };
        let Ok(kind) = u8::try_from(self.extensions.len() + usize::from(FIRST)) else {
            self.is_full = true;
            return OTHER;
        };
        self.extensions.push(new.to_ascii_lowercase());
        kind
    }

    /// The kinds of the names that end with one of these suffixes, without those of macOS. `None` if only the names can tell.
    pub fn ending_with(&self, suffixes: &[String]) -> Option<KindSet> {
        let mut chosen = [suffixes.iter().any(String::is_empty); 256];
        chosen[usize::from(OF_MACOS)] = false;
        if !chosen[usize::from(OTHER)] {
            for suffix in suffixes {
                extension(suffix.as_bytes()).filter(|found| found == suffix)?;
                match self.find(suffix) {
                    Some(kind) => chosen[usize::from(kind)] = true,
                    None if self.is_full => return None,
                    None => {}
                }
            }
        }
        Some(KindSet(chosen))
    }
}

impl KindSet {
    pub const ALL: KindSet = KindSet([true; 256]);

    pub fn has(&self, kind: u8) -> bool {
        self.0[usize::from(kind)]
    }
}
