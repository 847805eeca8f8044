//! Values of arguments: [`RemotePath`], addresses, and the metadata nodes of `--peers`.

use super::Peers;
use clap::builder::{OsStringValueParser, TypedValueParser, ValueParserFactory};
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use torchfs_core::MetaId;

/// Accepts only paths of SVG files.
pub fn svg_file() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| {
        let path = PathBuf::from(text);
        match path.extension() {
            Some(suffix) if suffix.eq_ignore_ascii_case("svg") => Ok(path),
            _ => Err("the plot is an SVG file: use a name that ends in .svg"),
        }
    })
}

/// The explanation of paths in `torchfs --help`. `cmd::paths` implements it.
pub const PATH_RULES: &str = "\
Paths:
  /runs/a            a path in TorchFS, also if /runs/a exists on this machine
  /mnt/torchfs/runs  below a mountpoint: the file that programs find there
  runs/a             relative to the current directory, if that is in a mount
  //mnt/torchfs/a    always a path in TorchFS
  '/runs/*.ckpt'     all paths that match, with * ? and [a-z] as in a shell. The
                     quotes keep the shell from matching local files. If a file
                     has this very name, only that one is meant";

/// A path in TorchFS. It begins with `/` and may contain any other bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RemotePath {
    path: Vec<u8>,
    has_trailing_slash: bool,
}

impl RemotePath {
    /// Parses a path. Remembers a `/` at the end, which marks a directory.
    ///
    /// # Errors
    /// A message for the user.
    pub fn parse(text: &OsStr) -> Result<RemotePath, String> {
        let mut bytes = text.as_bytes();
        while bytes.starts_with(b"//") {
            bytes = &bytes[1..];
        }
        if bytes.first() != Some(&b'/') {
            let text = text.to_string_lossy();
            return Err(format!("a path in TorchFS begins with '/': write /{text}"));
        }
        let end = bytes.iter().rposition(|&byte| byte != b'/').map_or(1, |at| at + 1);
        Ok(RemotePath { path: bytes[..end].to_vec(), has_trailing_slash: bytes.len() > end || end == 1 })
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
        f.write_str(&crate::output::printable(&self.path))
    }
}

impl ValueParserFactory for RemotePath {
    type Parser = clap::builder::ValueParser;

    fn value_parser() -> Self::Parser {
        OsStringValueParser::new().try_map(|text: OsString| RemotePath::parse(&text)).into()
    }
}

/// Parses `1=ADDR,2=ADDR,...`.
pub fn peers(text: &str) -> Result<Peers, String> {
    let mut peers = Peers::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let parsed = part.split_once('=').and_then(|(id, addr)| Some((id.trim().parse().ok()?, addr.trim())));
        let Some((id @ 1u64.., addr)) = parsed else {
            return Err(format!("'{part}' is not ID=HOST:PORT"));
        };
        address(addr)?;
        if peers.insert(MetaId(id), addr.to_owned()).is_some() {
            return Err(format!("metadata node {id} is listed twice"));
        }
    }
    if peers.is_empty() { Err("no metadata node is listed".to_owned()) } else { Ok(peers) }
}

/// Checks the format of a `HOST:PORT`.
///
/// # Errors
/// A message for the user.
pub fn address(text: &str) -> Result<(), String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(()),
        _ => Err(format!("'{}' is not an address: write HOST:PORT", crate::output::printable(text.as_bytes()))),
    }
}

/// Parses an address of this machine that others can reach.
///
/// # Errors
/// A message for the user.
pub fn machine_address(text: &str) -> Result<SocketAddr, String> {
    match text.trim().parse::<SocketAddr>() {
        Ok(addr) if addr.port() > 0 && !addr.ip().is_unspecified() => Ok(addr),
        _ => Err("write IP:PORT with an address of this machine that the others reach".to_owned()),
    }
}
