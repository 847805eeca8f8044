//! The form of a node's address: `HOST:PORT`.

use crate::error::{Error, ErrorKind, Result};

/// Returns the host and the port of an address. The error describes the valid form.
pub(crate) fn split_addr(addr: &str) -> Result<(&str, u16)> {
    let parts = addr.rsplit_once(':').and_then(|(host, port)| {
        let bare_host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        let host_is_whole = bare_host.is_some() || !host.contains(':');
        let clean = !host.contains(|c: char| c.is_whitespace() || c == '/' || c == '@');
        let port = port.parse().ok().filter(|port| *port > 0)?;
        (!host.is_empty() && host_is_whole && clean).then_some((bare_host.unwrap_or(host), port))
    });
    parts.ok_or_else(|| {
        Error::new(ErrorKind::InvalidInput, format!("'{}' is not an address; write HOST:PORT", addr.escape_debug()))
    })
}
