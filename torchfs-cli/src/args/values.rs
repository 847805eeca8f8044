//! Values of arguments: paths, addresses, and the metadata nodes of `--peers`.

use super::units::address;
use clap::builder::{OsStringValueParser, TypedValueParser};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use torchfs_core::{MetaId, RemotePath};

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

/// The explanation of paths in `torchfs --help`. `config::locate` and `Client::glob` implement it.
pub const PATH_RULES: &str = "\
Paths:
  torchfs:///runs/a  always a path in TorchFS, as in Python; also //runs/a
  /runs/a            a path in TorchFS, also if /runs/a exists on this machine.
                     Only sync takes it as local, beside a torchfs:/// path
  /mnt/torchfs/runs  below a mountpoint: the file that programs find there
  runs/a             relative to the current directory, if that is in a mount
  '/runs/*.ckpt'     all paths that match, with * ? and [a-z] as in a shell. The
                     quotes keep the shell from matching local files. If a file
                     has this very name, only that one is meant
  '/a/**/{0..9}.tar' commands that only read also take **/ for any number of
                     directories, and braces for a range or a list like {a,b}";

/// Accepts paths that begin with `/`.
pub fn remote_path() -> impl TypedValueParser<Value = RemotePath> {
    OsStringValueParser::new().try_map(|text| RemotePath::parse(&text))
}

/// The metadata nodes by number. An alias, because clap treats a bare map as a repeated flag.
pub type Peers = BTreeMap<MetaId, String>;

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

/// Parses an address of this machine that others can reach.
pub fn machine_address(text: &str) -> Result<SocketAddr, String> {
    match text.trim().parse::<SocketAddr>() {
        Ok(addr) if addr.port() > 0 && !addr.ip().is_unspecified() => Ok(addr),
        _ => Err("write IP:PORT with an address of this machine that the others reach".to_owned()),
    }
}
