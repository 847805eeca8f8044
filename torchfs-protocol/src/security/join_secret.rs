//! [`JoinSecret`]: admits machines without tokens. It is never sent: both ends prove that they know it.
//!
//! The proof of a new machine names the authority that its TLS connection has verified. An impostor must present an
//! authority of its own, so the proof that it receives is worthless in the real cluster.

use super::authority::PublicKey;
use super::join::JoinReply;
use super::subject::{ClientAccess, Role, TokenId};
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::ids::{ClusterId, MetaId};
use crate::text_file::decode_lossy;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Limits of a secret, and of its file.
const CHARS_MIN: usize = 32;
const FILE_BYTES_MAX: usize = 4096;

/// Separates the key from other uses of the same text.
const KEY_CONTEXT: &str = "torchfs 2026-12 secret that admits machines";

/// The keys that are derived from the text of a secret.
#[derive(Clone)]
pub struct JoinSecret {
    /// Of the text as its file has it. The token `admin-secret` stems from it.
    key: [u8; 32],
    /// Of the text as editors save it: with and without a byte order mark and CR. The first has neither.
    variants: [[u8; 32]; 4],
}

/// The secrets with which a metadata node admits others.
#[derive(Clone, Debug, Default)]
pub struct JoinSecrets {
    /// Admits administrators and metadata nodes.
    pub admin: Option<JoinSecret>,
    /// Admits storage nodes.
    pub store: Option<JoinSecret>,
}

/// A keyed hash that only a holder of the secret can compute.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SecretProof(pub(crate) [u8; 32]);

/// A request for a certificate by a holder of a secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SecretJoinRequest {
    /// The role to get.
    pub role: Role,
    /// The key to certify.
    pub key: PublicKey,
    proof: SecretProof,
}

/// The answer to a [`SecretJoinRequest`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SecretJoinReply {
    reply: JoinReply,
    proof: SecretProof,
}

impl JoinSecret {
    /// Reads a secret from a file. Fails with `InvalidInput` if it is too short, too long or no text.
    pub fn load(path: &Path) -> Result<Self> {
        let mut bytes = Vec::new();
        // The file may be a pipe or a device, which has no size.
        let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
        read.io(|| format!("read {}", path.display()))?;
        JoinSecret::parse(&bytes).map_err(|error| error.context(path.display()))
    }

    /// No error repeats the text.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self> {
        let decoded = decode_lossy(bytes.to_vec());
        let is_decoded = !decoded.contains(char::REPLACEMENT_CHARACTER);
        let plain = decoded.trim();
        let problem = match std::str::from_utf8(bytes).ok().map(str::trim).or(is_decoded.then_some(plain)) {
            _ if bytes.len() > FILE_BYTES_MAX => format!("the secret has more than {FILE_BYTES_MAX} bytes"),
            None => "the secret is not text in UTF-8, UTF-16 or UTF-32".to_owned(),
            Some(text) if text.chars().count() < CHARS_MIN => {
                format!("the secret has {} characters, and at least {CHARS_MIN} are needed", text.chars().count())
            }
            Some(text) => {
                let key = |text: &str| blake3::derive_key(KEY_CONTEXT, text.as_bytes());
                // What remains of a text that is nearly all marks could be guessed.
                let plain = if plain.chars().count() + 1 < CHARS_MIN { text } else { plain };
                let variants = [("", "\n"), ("", "\r\n"), ("\u{feff}", "\n"), ("\u{feff}", "\r\n")]
                    .map(|(mark, end)| key(&format!("{mark}{}", plain.replace('\n', end))));
                return Ok(JoinSecret { key: key(text), variants });
            }
        };
        Err(Error::new(ErrorKind::InvalidInput, format!("{problem}: 'head -c 32 /dev/urandom | base64' prints one")))
    }

    /// This secret, and the same one from files that editors have saved in other ways.
    pub fn forms(&self) -> impl Iterator<Item = JoinSecret> {
        std::iter::once(self.key).chain(self.variants).map(|key| JoinSecret { key, ..*self })
    }

    /// The token of all administrators that this secret admits to a cluster.
    pub fn admin_token(&self, cluster: ClusterId) -> TokenId {
        let SecretProof([a, b, c, d, ..]) = self.prove(&[b"token", &cluster.0.to_le_bytes()]);
        TokenId(u32::from_le_bytes([a, b, c, d]).max(1))
    }

    /// Creates the request to a metadata node that TLS has verified with this certificate of an authority.
    pub(crate) fn request(&self, authority: &[u8], role: Role, key: PublicKey) -> SecretJoinRequest {
        let proof = self.prove(&[b"request", authority, &role_bytes(role), &key.0]);
        SecretJoinRequest { role, key, proof }
    }

    /// Whether a holder of this secret made the request for the authority with this certificate.
    pub fn has_made(&self, request: &SecretJoinRequest, authority: &[u8]) -> bool {
        self.request(authority, request.role, request.key.clone()).proof == request.proof
    }

    /// Adds the proof of the metadata node to its answer.
    pub fn reply(&self, request: &SecretJoinRequest, reply: JoinReply) -> SecretJoinReply {
        let authority_pem = reply.authority_pem.as_deref().unwrap_or_default().as_bytes();
        let proof = self.prove(&[b"reply", &request.proof.0, &reply.certificate, &reply.authority, authority_pem]);
        SecretJoinReply { reply, proof }
    }

    /// The content of an answer; `None` unless a holder of this secret gave it to this request.
    pub(crate) fn verified(&self, request: &SecretJoinRequest, answer: SecretJoinReply) -> Option<JoinReply> {
        let expected = self.reply(request, answer.reply);
        (expected.proof == answer.proof).then_some(expected.reply)
    }

    /// The proofs of the question whether a metadata node has no authority, and of the answer that it has none.
    pub(crate) fn founding_proofs(&self, node: MetaId, nonce: &[u8; 32]) -> (SecretProof, SecretProof) {
        let node = node.0.to_le_bytes();
        (self.prove(&[b"question", &node, nonce]), self.prove(&[b"no authority", &node, nonce]))
    }

    fn prove(&self, parts: &[&[u8]]) -> SecretProof {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        SecretProof(hasher.finalize().into())
    }
}

fn role_bytes(role: Role) -> Vec<u8> {
    let (kind, number): (u8, u128) = match role {
        Role::Meta(id) => (0, id.0.into()),
        Role::Store(uuid) => (1, uuid.0),
        Role::Client(ClientAccess::ReadWrite) => (2, 0),
        Role::Client(ClientAccess::ReadOnly) => (2, 1),
        Role::Admin => (3, 0),
    };
    std::iter::once(kind).chain(number.to_le_bytes()).collect()
}

impl PartialEq for JoinSecret {
    /// All forms of a secret are equal.
    fn eq(&self, other: &Self) -> bool {
        self.variants == other.variants
    }
}

impl Eq for JoinSecret {}

impl PartialEq for SecretProof {
    /// Takes the same time for all values.
    fn eq(&self, other: &Self) -> bool {
        blake3::Hash::from_bytes(self.0) == other.0
    }
}

impl fmt::Debug for SecretProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SecretProof")
    }
}

impl fmt::Debug for JoinSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JoinSecret")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeUuid;

    const STORE: Role = Role::Store(NodeUuid(1));

    fn secret(letter: u8) -> JoinSecret {
        JoinSecret::parse(&[letter; CHARS_MIN]).expect("long enough")
    }

    fn key(byte: u8) -> PublicKey {
        PublicKey(vec![byte; 65])
    }

    fn issued() -> JoinReply {
        JoinReply { certificate: vec![1], authority: vec![2], authority_pem: None }
    }

    #[test]
    fn a_secret_is_long_text_without_the_white_space_around_it() {
        let text = "a".repeat(CHARS_MIN);
        assert_eq!(JoinSecret::parse(format!(" {text}\r\n").as_bytes()).expect("a secret"), secret(b'a'));
        let short = format!("  {}\n", &text[1..]);
        let refused: [(&[u8], &str); 4] = [
            (b"", "0 characters"),
            (short.as_bytes(), "31 characters"),
            (&[0xff; CHARS_MIN], "not text"),
            (&[b'a'; FILE_BYTES_MAX + 1], "more than"),
        ];
        for (bytes, cause) in refused {
            let error = JoinSecret::parse(bytes).expect_err(cause).to_string();
            assert!(error.contains(cause) && !error.contains("aaa"), "{error}");
        }
    }

    #[test]
    fn all_ways_to_save_a_secret_prove_each_other_and_keep_their_keys() {
        let plain = format!("{0}\n{0}\n", "a".repeat(CHARS_MIN));
        let texts = [plain.replace('\n', "\r\n"), plain];
        let texts = texts.into_iter().flat_map(|text| [format!("\u{feff}{text}"), text]);
        let mut secrets = Vec::new();
        for text in texts {
            let saved = JoinSecret::parse(text.as_bytes()).expect("a secret");
            assert_eq!(
                saved.key,
                blake3::derive_key(KEY_CONTEXT, text.trim().as_bytes()),
                "the admin token stems from it"
            );
            let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            secrets.extend([saved, JoinSecret::parse(&utf16).expect("a secret")]);
        }
        for joining in &secrets {
            let request = joining.request(b"authority", STORE, key(1));
            let is_proven = |node: &JoinSecret| node.forms().any(|form| form.has_made(&request, b"authority"));
            assert!(secrets.iter().all(is_proven) && !is_proven(&secret(b'a')));
            assert_eq!(*joining, secrets[0]);
        }
    }

    #[test]
    fn a_request_is_valid_for_one_secret_authority_role_and_key() {
        let request = secret(b'a').request(b"authority", STORE, key(1));
        assert!(secret(b'a').has_made(&request, b"authority"));
        assert!(!secret(b'b').has_made(&request, b"authority"));
        assert!(!secret(b'a').has_made(&request, b"another authority"), "it was passed on");
        for role in [Role::Admin, Role::Meta(MetaId(1)), Role::Store(NodeUuid(2))] {
            assert!(!secret(b'a').has_made(&SecretJoinRequest { role, ..request.clone() }, b"authority"), "{role}");
        }
        assert!(!secret(b'a').has_made(&SecretJoinRequest { key: key(2), ..request }, b"authority"));
    }

    #[test]
    fn a_reply_is_valid_for_one_secret_request_and_content() {
        let own = secret(b'a');
        let request = own.request(b"authority", STORE, key(1));
        let answer = own.reply(&request, issued());
        assert_eq!(own.verified(&request, answer.clone()), Some(issued()));
        let refused = [
            secret(b'b').reply(&request, issued()),
            own.reply(&own.request(b"authority", STORE, key(2)), issued()),
            SecretJoinReply { proof: request.proof, ..answer.clone() },
            SecretJoinReply { reply: JoinReply { certificate: vec![3], ..issued() }, ..answer },
            SecretJoinReply { reply: JoinReply { authority: vec![3], ..issued() }, ..answer },
            SecretJoinReply { reply: JoinReply { authority_pem: Some("key".to_owned()), ..issued() }, ..answer },
        ];
        for (at, answer) in refused.into_iter().enumerate() {
            assert_eq!(own.verified(&request, answer), None, "{at}");
        }
    }
}
