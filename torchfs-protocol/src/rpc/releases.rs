//! Which releases a peer may run. Any other one gets an error that names the cause, not a closed connection.

use crate::error::{Error, ErrorKind};

/// The major and minor version of the oldest supported release.
const RELEASE_MIN: (u32, u32) = (0, 7);

/// Whether a peer with this version is refused. A text that is no version says nothing about the peer.
pub(super) fn is_unsupported(version: &str) -> bool {
    let mut numbers = version.split('.').map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < RELEASE_MIN)
}

pub(super) fn unsupported_release(peer: &str) -> Error {
    let (major, minor) = RELEASE_MIN;
    let message = format!("{peer} runs a release that is too old: upgrade it to {major}.{minor} or later");
    Error::new(ErrorKind::Protocol, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_as_numbers() {
        assert_eq!(["0.1.0", "0.6.12"].map(is_unsupported), [true; 2]);
        assert_eq!(["0.7.0", "0.10.0", "1.0.0-rc1", ""].map(is_unsupported), [false; 4]);
    }
}
