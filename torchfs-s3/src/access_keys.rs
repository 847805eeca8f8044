//! [`AccessKeys`]: the ids and secrets that a gateway accepts. No message shows a line of their file.

use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result};
use torchfs_protocol::{private_dir, text_file};

const SECRET_CHARS_MIN: usize = 16;
const LOGGED_FAULTS_MAX: usize = 10;
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// The access keys of a gateway. Each line of their file has an id, a secret and optionally `read-only`, separated by
/// spaces. A comment begins with `#`, and has its own line or follows a key.
#[derive(Clone)]
pub struct AccessKeys {
    first_id: String,
    keys: BTreeMap<String, AccessKey>,
    pub(crate) file: Option<PathBuf>,
}

#[derive(Clone)]
pub(crate) struct AccessKey {
    pub secret: String,
    pub is_read_only: bool,
}

impl AccessKeys {
    /// Reads a file of keys. A missing file is created with one random key, and only its owner may read it. A gateway
    /// with these keys follows later changes of the file.
    /// Fails with `InvalidInput` with the number of a wrong line, or for a file without keys.
    pub fn load_or_create(path: &Path) -> Result<AccessKeys> {
        let text = match private_dir::read_bounded(path, FILE_BYTES_MAX)? {
            Some(bytes) => text_file::decode_lossy(bytes),
            None => create(path).io(|| format!("create {}", path.display()))?,
        };
        let empty = || Error::new(ErrorKind::InvalidInput, "the file has no key; remove it to get a random one");
        let keys = AccessKeys::parse(&text).and_then(|keys| if keys.keys.is_empty() { Err(empty()) } else { Ok(keys) });
        Ok(AccessKeys { file: Some(path.to_owned()), ..keys.context(|| path.display().to_string())? })
    }

    /// Reads the file of a running gateway. Only its valid lines count, so no fault keeps a removed key at work.
    pub(crate) fn reload(path: &Path) -> AccessKeys {
        let bytes = private_dir::read_bounded(path, FILE_BYTES_MAX).inspect_err(|error| tracing::error!("{error}"));
        let (keys, faults) =
            AccessKeys::parse_lines(&text_file::decode_lossy(bytes.ok().flatten().unwrap_or_default()));
        for fault in faults.iter().take(LOGGED_FAULTS_MAX) {
            tracing::error!("{}: {fault}; the key of this line is refused", path.display());
        }
        if keys.keys.is_empty() {
            tracing::warn!("{} is missing or has no key, so all requests are refused", path.display());
        }
        keys
    }

    /// The secret that a running gateway with this file accepts for an id.
    /// Fails with `NotFound` without the file, or without a valid line for the id.
    #[doc(hidden)]
    pub fn read_secret(path: &Path, id: &str) -> Result<String> {
        let missing = |what: &str| Error::new(ErrorKind::NotFound, format!("{} {what}", path.display()));
        let bytes = private_dir::read_bounded(path, FILE_BYTES_MAX)?.ok_or_else(|| missing("is missing"))?;
        let (mut keys, faults) = AccessKeys::parse_lines(&text_file::decode_lossy(bytes));
        let cause = faults.first().map(|fault| format!("; {fault}")).unwrap_or_default();
        keys.keys.remove(id).map(|key| key.secret).ok_or_else(|| missing(&format!("has no key {id}{cause}")))
    }

    /// The id of the first key in the file.
    pub fn first_id(&self) -> &str {
        &self.first_id
    }

    pub(crate) fn parse(text: &str) -> Result<AccessKeys> {
        let (keys, faults) = AccessKeys::parse_lines(text);
        faults.into_iter().next().map_or(Ok(keys), |fault| Err(Error::new(ErrorKind::InvalidInput, fault)))
    }

    /// The keys of the valid lines, and the faults of the others. An id with several lines has no key.
    fn parse_lines(text: &str) -> (AccessKeys, Vec<String>) {
        let (mut first_id, mut keys, mut faults) = (None, BTreeMap::new(), Vec::new());
        let (text, mut ids) = (text.replace("\r\n", "\n"), BTreeSet::new());
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            // Joined files have a byte order mark in their middle. A secret may begin with `#`.
            let words = line.trim_start_matches('\u{feff}').split_whitespace().enumerate();
            let words = words.take_while(|(index, word)| *index == 1 || !word.starts_with('#'));
            let words: Vec<_> = words.map(|(_, word)| word).collect();
            let Some(&id) = words.first() else { continue };
            let key = if ids.insert(id) { parse_key(&words) } else { Err("an earlier line has the same id".into()) };
            match key {
                Ok(key) => {
                    keys.insert(id.to_owned(), key);
                    first_id.get_or_insert_with(|| id.to_owned());
                }
                Err(fault) => {
                    keys.remove(id);
                    faults.push(format!("line {number}: {fault}"));
                }
            }
        }
        (AccessKeys { first_id: first_id.unwrap_or_default(), keys, file: None }, faults)
    }

    pub(crate) fn get(&self, id: &str) -> Option<&AccessKey> {
        self.keys.get(id)
    }
}

impl fmt::Debug for AccessKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.keys.keys()).finish()
    }
}

fn parse_key(words: &[&str]) -> Result<AccessKey, String> {
    let (id, secret, is_read_only) = match *words {
        [id, secret] => (id, secret, false),
        [id, secret, flag] if flag.eq_ignore_ascii_case("read-only") => (id, secret, true),
        _ => return Err("expected an id, a secret and optionally `read-only`".into()),
    };
    if !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
        return Err("an id may have only letters, digits, '-', '_' and '.'".into());
    }
    if secret.chars().count() < SECRET_CHARS_MIN {
        return Err(format!("a secret needs at least {SECRET_CHARS_MIN} characters"));
    }
    Ok(AccessKey { secret: secret.to_owned(), is_read_only })
}

fn create(path: &Path) -> io::Result<String> {
    let mut rng = rand::rng();
    let (id, secret) = (format!("TFS{:016X}", rng.random::<u64>()), Alphanumeric.sample_string(&mut rng, 40));
    let text = format!("# ID SECRET [read-only]\n{id} {secret}\n");
    let mut file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_missing_file_gets_one_private_key_that_stays() {
        let directory = tempfile::tempdir().expect("creates");
        let path = directory.path().join("keys");
        let [first, second] = [(); 2].map(|()| AccessKeys::load_or_create(&path).expect("loads"));
        let secret = |keys: &AccessKeys| keys.get(first.first_id()).expect("has it").secret.clone();
        assert_eq!(secret(&first), secret(&second));
        assert_eq!(path.metadata().expect("exists").permissions().mode() & 0o777, 0o600);
        assert!(!format!("{first:?}").contains(&secret(&first)));
    }

    #[test]
    fn a_file_works_as_editors_save_it() {
        let text = "# team\na #123456789abcdef  # ci\n\nb\t0123456789abcdef\u{a0}read-only #x\n";
        let utf16 = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let others = [text.replace('\n', "\r\n"), text.replace('\n', "\r"), format!("\u{feff}{}", text[7..].trim())];
        for bytes in others.map(String::into_bytes).into_iter().chain([utf16]) {
            let file = tempfile::NamedTempFile::new().expect("creates");
            std::fs::write(&file, bytes).expect("writes");
            let keys = AccessKeys::load_or_create(file.path()).expect("loads");
            assert_eq!(["a", "b"].map(|id| keys.get(id).expect("has it").is_read_only), [false, true]);
            assert_eq!(AccessKeys::read_secret(file.path(), "a").expect("reads"), "#123456789abcdef");
        }
    }

    #[test]
    fn a_changed_file_gives_only_the_keys_of_its_valid_lines() {
        let file = tempfile::NamedTempFile::new().expect("creates");
        let text = "typo S readonly\ngood S\nshort x\ntwice S\ntwice S read-only\n".replace('S', "0123456789abcdef");
        std::fs::write(&file, &text).expect("writes");
        assert_eq!(format!("{:?}", AccessKeys::reload(file.path())), r#"{"good"}"#);
        std::fs::write(&file, text + &" ".repeat(FILE_BYTES_MAX as usize)).expect("writes");
        for path in [file.path(), &file.path().with_extension("missing")] {
            assert!(AccessKeys::reload(path).keys.is_empty());
        }
    }

    #[test]
    fn an_error_names_the_line_and_shows_no_secret() {
        for (text, cause) in [
            ("# none\n", "has no key"),
            ("\na SECRET", "line 2: a secret needs"),
            ("a SECRET-SECRET-SECRET readonly", "line 1: expected"),
            ("SECRET/SECRET-SECRET a", "line 1: an id"),
            ("a SECRET-SECRET-SECRET\na SECRET-SECRET-SECRET", "line 2: an earlier line"),
        ] {
            let file = tempfile::NamedTempFile::new().expect("creates");
            std::fs::write(&file, text).expect("writes");
            let error = AccessKeys::load_or_create(file.path()).expect_err("is wrong").to_string();
            assert!(error.contains(cause) && !error.contains("SECRET"), "{error}");
        }
    }
}
