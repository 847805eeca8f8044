//! [`JoinToken`], and the messages with which a machine obtains its certificate.

use super::authority::PublicKey;
use super::authority_certificates::AuthorityFingerprint;
use super::subject::{Role, TokenId, TokenSecret};
use crate::address::split_addr;
use crate::error::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// What a new machine needs to join a cluster, as one line of text: `ID-SECRET-AUTHORITY@HOST:PORT,...`.
///
/// The case of the letters in `SECRET` and `AUTHORITY` is a checksum of the whole token. A token without capitals there
/// has no checksum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// Its number, by which it can be revoked.
    pub id: TokenId,
    /// Its secret.
    pub secret: TokenSecret,
    /// The authority by which the cluster is recognised.
    pub authority: AuthorityFingerprint,
    /// `host:port` of metadata nodes.
    pub metadata_addrs: Vec<String>,
}

impl JoinToken {
    /// `SECRET-AUTHORITY` with the checksum. The first letter is a capital, and each further one carries a bit.
    fn checksummed_numbers(&self) -> String {
        let numbers = format!("{:032x}-{:032x}", u128::from_be_bytes(self.secret.0), self.authority.0);
        let hash = blake3::hash(format!("{}-{numbers}@{}", self.id, self.metadata_addrs.join(",")).as_bytes());
        let mut capitals = std::iter::once(true).chain(hash.as_bytes().iter().flat_map(bits));
        let cased =
            |c: char| if c.is_ascii_alphabetic() && capitals.next() == Some(true) { c.to_ascii_uppercase() } else { c };
        numbers.chars().map(cased).collect()
    }

    /// Returns the token, and its `SECRET-AUTHORITY` as written.
    fn parse_unchecked(text: &str) -> Option<(JoinToken, &str)> {
        let (head, addrs) = text.split_once('@')?;
        let (id, numbers) = head.split_once('-')?;
        let (secret, authority) = numbers.split_once('-')?;
        let number = |text: &str| u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
        let addrs = addrs.split(',').map(|addr| split_addr(addr).ok().map(|_| addr.to_owned()));
        let token = JoinToken {
            id: id.parse().ok()?,
            secret: TokenSecret(number(secret)?.to_be_bytes()),
            authority: AuthorityFingerprint(number(authority)?),
            metadata_addrs: addrs.collect::<Option<_>>()?,
        };
        Some((token, numbers))
    }
}

/// The bits of a byte, the lowest first.
fn bits(byte: &u8) -> [bool; 8] {
    std::array::from_fn(|bit| byte >> bit & 1 == 1)
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}@{}", self.id, self.checksummed_numbers(), self.metadata_addrs.join(","))
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    /// Ignores spaces and line breaks, and quotes and punctuation around the token. The text is a secret, so no error
    /// repeats it.
    fn from_str(text: &str) -> Result<Self> {
        let text: String = text.trim_matches(|c: char| !c.is_alphanumeric()).split_whitespace().collect();
        let problem = match JoinToken::parse_unchecked(&text) {
            None => "this is not a complete token, like 'torchfs token create' prints",
            Some((token, numbers))
                if numbers.contains(char::is_uppercase) && numbers != token.checksummed_numbers() =>
            {
                "this token was cut short or changed, its checksum is wrong: copy all that 'torchfs token create' printed"
            }
            Some((token, _)) => return Ok(token),
        };
        Err(Error::new(ErrorKind::InvalidInput, problem))
    }
}

/// A request for a certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The role to get. A token permits one kind of role.
    pub role: Role,
    /// The key to certify.
    pub key: PublicKey,
    /// The token. Without it, the peer's own certificate has to permit the request: it has the same role, or an
    /// administrator's.
    pub token: Option<(TokenId, TokenSecret)>,
}

/// A new certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReply {
    /// The certificate in DER format.
    pub certificate: Vec<u8>,
    /// The authority's certificates: see [`AuthorityCertificates::to_der`](super::AuthorityCertificates::to_der).
    pub authority: Vec<u8>,
    /// The authority with its key, for metadata nodes: see
    /// [`CertificateAuthority::to_pem`](super::CertificateAuthority::to_pem).
    pub authority_pem: Option<String>,
}

impl fmt::Debug for JoinReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinReply")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word() {
        let token = JoinToken {
            id: TokenId(0x1a2b),
            secret: TokenSecret([7; 16]),
            authority: AuthorityFingerprint(1),
            metadata_addrs: vec!["a:7100".into(), "[::1]:7100".into()],
        };
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>().expect("a token"), token);
        assert!(!text.contains(char::is_whitespace));
        for damaged in ["", "x", &text[1..], &text[..40], text.split('@').next().expect("numbers")] {
            let error = damaged.parse::<JoinToken>().expect_err(damaged);
            assert!(damaged.len() < 9 || !error.to_string().contains(damaged), "{error}");
        }
    }

    /// A token as the release d3f96c7 printed it, and the same one with its checksum.
    const OLD: &str = "1a2b3c4d-9f86d081884c7d659a2feaa0c55ad015-a3bf4f1b2b0b822cd15d6c15b0f00a08@a:7100,[::1]:7101";
    const NEW: &str = "1a2b3c4d-9F86D081884C7D659A2FEaa0C55AD015-a3BF4f1b2b0b822Cd15d6C15b0F00A08@a:7100,[::1]:7101";

    #[test]
    fn the_checksum_changes_only_the_case_which_earlier_releases_ignore() {
        assert_eq!(OLD.parse::<JoinToken>().expect("without a checksum").to_string(), NEW);
        assert_eq!(NEW.to_lowercase(), OLD);
    }

    #[test]
    fn a_token_may_be_pasted_with_its_surroundings() {
        let token: JoinToken = OLD.parse().expect("a token");
        let surroundings = [("", " "), (" ", "\r\n"), ("", "."), ("", "/"), ("`", "`,"), ("\u{feff}“", "”\u{200b}")];
        for text in [OLD, NEW] {
            for (before, after) in surroundings {
                assert_eq!(format!("{before}{text}{after}").parse(), Ok(token.clone()), "{before:?} {after:?}");
            }
            assert_eq!(format!("{}\n  {}", &text[..60], &text[60..]).parse(), Ok(token.clone()), "wrapped");
        }
    }

    #[test]
    fn a_token_that_was_cut_or_changed_is_refused() {
        for at in 0..NEW.len() {
            assert!(NEW[..at].parse::<JoinToken>().is_err(), "cut at {at}");
            let other = if NEW[at..].starts_with('3') { '4' } else { '3' };
            assert!(
                format!("{}{other}{}", &NEW[..at], &NEW[at + 1..]).parse::<JoinToken>().is_err(),
                "changed at {at}"
            );
        }
        assert!(OLD[..OLD.len() - 4].parse::<JoinToken>().is_err(), "the last address has no port");
    }
}
