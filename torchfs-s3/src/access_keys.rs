//! [`AccessKeys`]: the ids and secrets that a gateway accepts. No message shows a line of their file.

use rand::Rng;
use rand::distr::{Alphanumeric, SampleString};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result, private_dir, text_file};

const SECRET_CHARS_MIN: usize = 16;
pub(crate) const FILE_BYTES_MAX: u64 = 1 << 20;

/// The access keys of a gateway. Each line of their file has an id, a secret and optionally `read-only`, separated by
/// spaces. Lines that begin with `#` are comments.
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
    ///
    /// # Errors
    /// `InvalidInput` with the number of a wrong line, or for a file without keys; errors of the file.
    pub fn load_or_create(path: &Path) -> Result<AccessKeys> {
        let text = match private_dir::read_bounded(path, FILE_BYTES_MAX)? {
            Some(bytes) => text_file::decode_lossy(bytes),
            None => create(path).io(|| format!("create {}", path.display()))?,
        };
        let empty = || Error::new(ErrorKind::InvalidInput, "the file has no key; remove it to get a random one");
        let keys = AccessKeys::parse(&text).and_then(|keys| if keys.keys.is_empty() { Err(empty()) } else { Ok(keys) });
        Ok(AccessKeys { file: Some(path.to_owned()), ..keys.context(|| path.display().to_string())? })
    }

    /// Reads the file of a running gateway. It may have no key, so that the last one can be revoked.
    pub(crate) fn reload(path: &Path) -> Result<AccessKeys> {
        let missing = || Error::new(ErrorKind::NotFound, format!("{} is missing", path.display()));
        let text = text_file::decode_lossy(private_dir::read_bounded(path, FILE_BYTES_MAX)?.ok_or_else(missing)?);
        let keys = AccessKeys::parse(&text).context(|| path.display().to_string())?;
        if keys.keys.is_empty() {
            tracing::warn!("{} has no key, so all requests are refused", path.display());
        }
        Ok(keys)
    }

    /// The id of the first key in the file.
    #[must_use]
    pub fn first_id(&self) -> &str {
        &self.first_id
    }

    pub(crate) fn parse(text: &str) -> Result<AccessKeys> {
        let (mut first_id, mut keys) = (None, BTreeMap::new());
        for (number, line) in (1..).zip(text.lines()) {
            let wrong = |message: &str| Err(Error::new(ErrorKind::InvalidInput, format!("line {number}: {message}")));
            let (id, secret, is_read_only) = match line.split_ascii_whitespace().collect::<Vec<_>>()[..] {
                [] => continue,
                [first, ..] if first.starts_with('#') => continue,
                [id, secret] => (id, secret, false),
                [id, secret, "read-only"] => (id, secret, true),
                _ => return wrong("expected an id, a secret and optionally `read-only`"),
            };
            if !id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte)) {
                return wrong("an id may have only letters, digits, '-', '_' and '.'");
            }
            if secret.chars().count() < SECRET_CHARS_MIN {
                return wrong(&format!("a secret needs at least {SECRET_CHARS_MIN} characters"));
            }
            if keys.insert(id.to_owned(), AccessKey { secret: secret.to_owned(), is_read_only }).is_some() {
                return wrong("an earlier line has the same id");
            }
            first_id.get_or_insert_with(|| id.to_owned());
        }
        Ok(AccessKeys { first_id: first_id.unwrap_or_default(), keys, file: None })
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
