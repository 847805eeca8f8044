//! [`RemotePath`]: a path in TorchFS, as opposed to one on this machine.

use crate::error::{Error, ErrorKind, Result};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use torchfs_protocol::text::printable;

/// A path in TorchFS. It begins with `/` and may contain any other bytes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemotePath {
    path: Vec<u8>,
    has_trailing_slash: bool,
}

/// The path of a URL like `torchfs:///data`, and any other path as it is. No normalised path has the two slashes.
pub(crate) fn without_scheme(path: &[u8]) -> &[u8] {
    let path_of_url = path.strip_prefix(b"torchfs:/").filter(|rest| rest.starts_with(b"/"));
    path_of_url.map_or(path, |rest| &rest[usize::from(rest.starts_with(b"//"))..])
}

impl RemotePath {
    /// Parses a path. Remembers a `/` at the end, which marks a directory.
    ///
    /// # Errors
    /// `InvalidInput` if it does not begin with `/`.
    pub fn parse(text: &OsStr) -> Result<RemotePath> {
        if !text.as_bytes().starts_with(b"/") {
            let message = format!("a path in TorchFS begins with '/': write /{}", text.to_string_lossy());
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(RemotePath::new(text.as_bytes()))
    }

    /// Like [`RemotePath::parse`], for the paths that a client accepts: also URLs, and those without a leading `/`.
    #[doc(hidden)]
    pub fn new(bytes: &[u8]) -> RemotePath {
        let bytes = without_scheme(bytes);
        let begin = bytes.iter().position(|&byte| byte != b'/').unwrap_or(0);
        let end = bytes.iter().rposition(|&byte| byte != b'/').map_or(0, |at| at + 1);
        RemotePath { path: [b"/", &bytes[begin..end]].concat(), has_trailing_slash: bytes.len() > end }
    }

    /// Creates a path from bytes that begin with `/`.
    pub fn from_bytes(path: Vec<u8>) -> RemotePath {
        RemotePath { path, has_trailing_slash: false }
    }

    /// The same path, given with or without a `/` at the end.
    pub fn with_trailing_slash(self, has_trailing_slash: bool) -> RemotePath {
        RemotePath { has_trailing_slash, ..self }
    }

    /// The path without a `/` at the end.
    pub fn bytes(&self) -> &[u8] {
        &self.path
    }

    /// Whether the path was given with a `/` at the end.
    pub fn has_trailing_slash(&self) -> bool {
        self.has_trailing_slash
    }

    /// The last component, unless it is empty, `.` or `..`.
    pub fn file_name(&self) -> Option<&OsStr> {
        let name = self.path.rsplit(|&byte| byte == b'/').next().unwrap_or_default();
        (!matches!(name, b"" | b"." | b"..")).then(|| OsStr::from_bytes(name))
    }

    /// The part before the last `/`.
    pub fn parent(&self) -> RemotePath {
        let end = self.path.iter().rposition(|&byte| byte == b'/').unwrap_or(0).max(1);
        RemotePath::from_bytes(self.path[..end].to_vec())
    }

    /// The path of an entry in this directory.
    pub fn join(&self, name: &[u8]) -> RemotePath {
        let mut path = self.path.clone();
        if path != b"/" {
            path.push(b'/');
        }
        path.extend_from_slice(name);
        RemotePath::from_bytes(path)
    }
}

/// For messages: replaces invalid UTF-8 and escapes control characters.
impl fmt::Display for RemotePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable(&self.path))
    }
}

impl fmt::Debug for RemotePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slash = if self.has_trailing_slash && self.path != b"/" { "/" } else { "" };
        write!(f, "\"{self}{slash}\"")
    }
}

impl AsRef<[u8]> for RemotePath {
    fn as_ref(&self) -> &[u8] {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_paths_keep_their_bytes() {
        let odd = RemotePath::parse(OsStr::from_bytes(b"/a\xff\n b//")).expect("parses");
        assert_eq!(odd.bytes(), b"/a\xff\n b");
        assert!(odd.has_trailing_slash());
        assert_eq!(odd.file_name(), Some(OsStr::from_bytes(b"a\xff\n b")));
        assert_eq!(odd.parent().bytes(), b"/");
        assert_eq!(odd.join(b"x").bytes(), b"/a\xff\n b/x");

        assert_eq!(RemotePath::parse(OsStr::new("//a/b")).expect("parses").bytes(), b"/a/b");
        let root = RemotePath::parse(OsStr::new("///")).expect("parses");
        assert_eq!((root.bytes(), root.file_name()), (&b"/"[..], None));
        assert_eq!(root.join(b"x").bytes(), b"/x");
        assert!(RemotePath::parse(OsStr::new("")).is_err());
    }
}
