//! [`ObjectUrl`]: the name of an object or a prefix. No text that is made from it has a password or a query.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::ffi::OsStr;
use std::fmt;
use std::str::FromStr;
use torchfs_protocol::text::printable;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::Url;

/// What is encoded in one component of a path or in a value of a query.
const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH: &AsciiSet = &COMPONENT.remove(b'/');
const HUB_KINDS: [&str; 4] = ["models", "datasets", "spaces", "kernels"];

/// The name of an object, or of all objects below a prefix.
///
/// | form | meaning |
/// |---|---|
/// | `s3://bucket/key`, `gs://bucket/key`, `az://container/key` | in a bucket. The key is taken literally |
/// | `hf://owner/name@revision/path`, `hf://datasets/owner/name@revision/path` | on the Hub. `@revision` is optional |
/// | `https://host/file` | one file of a web server |
/// | `urls://FILE` | the URLs in a local text file, one per line |
///
/// `Display`, `Debug` and `Serialize` leave out the user, password and query of a web URL.
#[derive(Clone, PartialEq, Eq)]
pub struct ObjectUrl {
    pub(crate) root: UrlRoot,
    /// Below the root, not encoded.
    pub(crate) path: String,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum UrlRoot {
    Bucket(Cloud, String),
    Hub(HubRepository),
    /// The whole URL as it was written, because a signature may cover the spelling of its path.
    Web(Box<Url>),
    List,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cloud {
    S3,
    Google,
    Azure,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct HubRepository {
    /// One of [`HUB_KINDS`].
    pub(crate) kind: &'static str,
    /// `owner/name`.
    pub(crate) id: String,
    pub(crate) revision: Option<String>,
}

impl ObjectUrl {
    /// Whether an argument begins with `SCHEME://`, for any scheme but `torchfs`.
    pub fn is_url(argument: impl AsRef<OsStr>) -> bool {
        split_scheme(&argument.as_ref().to_string_lossy()).is_some_and(|(scheme, _)| scheme != "torchfs")
    }

    /// Parses a URL.
    ///
    /// # Errors
    /// `InvalidInput`. The message does not repeat the text, which may contain a secret.
    pub fn parse(text: &str) -> Result<Self> {
        const SCHEMES: &str = "s3://, gs://, az://, hf://, https://, http:// or urls://";
        let (scheme, rest) = split_scheme(text).ok_or_else(|| invalid(format!("a URL begins with {SCHEMES}")))?;
        match scheme.to_ascii_lowercase().as_str() {
            "s3" => parse_bucket(Cloud::S3, rest),
            "gs" => parse_bucket(Cloud::Google, rest),
            "az" => parse_bucket(Cloud::Azure, rest),
            "hf" => parse_hub(rest),
            "http" | "https" => {
                Url::parse(text).map(Self::of_web).map_err(|error| invalid(format!("invalid {scheme} URL: {error}")))
            }
            "urls" if rest.is_empty() || Self::is_url(rest) => {
                Err(invalid("urls:// needs the path of a local file, as in urls://list.txt"))
            }
            "urls" => Ok(ObjectUrl { root: UrlRoot::List, path: rest.to_owned() }),
            _ => Err(invalid(format!("{scheme}:// is not supported; use {SCHEMES}"))),
        }
    }

    /// Whether objects can be written there.
    pub fn is_writable(&self) -> bool {
        matches!(self.root, UrlRoot::Bucket(..))
    }

    /// The local file of a list of URLs.
    #[doc(hidden)]
    pub fn list_path(&self) -> Option<&std::path::Path> {
        (self.root == UrlRoot::List).then(|| self.path.as_ref())
    }

    /// The last component: at the top, the name of the bucket or repository. A list and a bare host have none.
    pub fn name(&self) -> Option<&str> {
        match (&self.root, self.split_last().1) {
            (UrlRoot::List, _) | (UrlRoot::Web(_), "") => None,
            (UrlRoot::Bucket(_, bucket), "") => Some(bucket),
            (UrlRoot::Hub(repository), "") => repository.id.rsplit('/').next(),
            (_, name) => Some(name),
        }
    }

    /// Whether the path ends with a slash. Such a URL names a prefix.
    pub fn ends_with_slash(&self) -> bool {
        self.path.ends_with('/')
    }

    /// The prefix that contains this URL, or `None` at the top.
    pub fn parent(&self) -> Option<ObjectUrl> {
        (!self.path.is_empty() && self.root != UrlRoot::List).then(|| self.with_path(self.split_last().0.to_owned()))
    }

    /// The URL of a key below this prefix.
    pub fn join(&self, key: &str) -> ObjectUrl {
        self.with_path(self.prefix() + key)
    }

    pub(crate) fn of_web(mut url: Url) -> Self {
        url.set_fragment(None);
        let encoded = url.path().strip_prefix('/').unwrap_or_default();
        let path = percent_decode_str(encoded).decode_utf8().unwrap_or(encoded.into()).into_owned();
        ObjectUrl { root: UrlRoot::Web(Box::new(url)), path }
    }

    /// What all keys below this URL begin with.
    pub(crate) fn prefix(&self) -> String {
        if self.path.is_empty() || self.ends_with_slash() { self.path.clone() } else { format!("{}/", self.path) }
    }

    /// The URL for a message, with control characters escaped.
    pub(crate) fn shown(&self) -> String {
        printable(self.to_string().as_bytes())
    }

    pub(crate) fn with_path(&self, path: String) -> Self {
        let mut root = self.root.clone();
        if let UrlRoot::Web(url) = &mut root {
            url.set_path(&format!("/{}", encode_path(&path)));
        }
        ObjectUrl { root, path }
    }

    /// The path of the parent with its slash, and the last component.
    fn split_last(&self) -> (&str, &str) {
        let path = self.path.strip_suffix('/').unwrap_or(&self.path);
        path.split_at(path.rfind('/').map_or(0, |slash| slash + 1))
    }
}

pub(crate) fn encode_path(path: &str) -> impl fmt::Display {
    utf8_percent_encode(path, PATH)
}

pub(crate) fn encode_component(text: &str) -> impl fmt::Display {
    utf8_percent_encode(text, COMPONENT)
}

/// Whether a name can be part of a host name or a path as it is.
pub(crate) fn is_plain_name(name: &str) -> bool {
    name.contains(|c| c != '.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message)
}

fn split_scheme(text: &str) -> Option<(&str, &str)> {
    text.split_once("://").filter(|(scheme, _)| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.chars().all(|c| c.is_ascii_alphanumeric() || c == '+')
    })
}

fn parse_bucket(cloud: Cloud, rest: &str) -> Result<ObjectUrl> {
    let (bucket, path) = rest.split_once('/').unwrap_or((rest, ""));
    if !is_plain_name(bucket) {
        return Err(invalid(
            "the URL must begin with the name of a bucket, which has only letters, digits, dots, hyphens and \
             underscores; credentials and the endpoint are not part of it",
        ));
    }
    Ok(ObjectUrl { root: UrlRoot::Bucket(cloud, bucket.to_owned()), path: path.to_owned() })
}

fn parse_hub(rest: &str) -> Result<ObjectUrl> {
    if rest.starts_with("buckets/") {
        return Err(invalid(
            "hf://buckets/ is not supported, only repositories of the Hub; download the bucket with the program `hf`, \
             and copy that directory",
        ));
    }
    let with_kind = |kind| Some((kind, rest.strip_prefix(kind)?.strip_prefix('/')?));
    let (kind, rest) = HUB_KINDS.into_iter().find_map(with_kind).unwrap_or(("models", rest));
    let (owner, rest) = rest.split_once('/').unwrap_or((rest, ""));
    let (name, rest) = rest.split_at(rest.find(['/', '@']).unwrap_or(rest.len()));
    let (revision, path) = match rest.strip_prefix('@') {
        Some(rest) => {
            // The revisions refs/pr/1 and refs/convert/parquet may be written with their slashes.
            let slashes = if rest.starts_with("refs/pr/") || rest.starts_with("refs/convert/") { 2 } else { 0 };
            let (revision, path) = rest.split_at(rest.match_indices('/').nth(slashes).map_or(rest.len(), |at| at.0));
            (Some(percent_decode_str(revision).decode_utf8_lossy().into_owned()), path)
        }
        None => (None, rest),
    };
    if !is_plain_name(owner) || !is_plain_name(name) || revision.as_ref().is_some_and(|r| !r.contains(|c| c != '.')) {
        return Err(invalid(
            "expected hf://OWNER/NAME or hf://datasets/OWNER/NAME, and then optional @REVISION and /PATH",
        ));
    }
    let repository = HubRepository { kind, id: format!("{owner}/{name}"), revision };
    Ok(ObjectUrl { root: UrlRoot::Hub(repository), path: path.strip_prefix('/').unwrap_or(path).to_owned() })
}

impl fmt::Display for ObjectUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.root {
            UrlRoot::Bucket(Cloud::S3, bucket) => write!(f, "s3://{bucket}")?,
            UrlRoot::Bucket(Cloud::Google, bucket) => write!(f, "gs://{bucket}")?,
            UrlRoot::Bucket(Cloud::Azure, bucket) => write!(f, "az://{bucket}")?,
            UrlRoot::Hub(HubRepository { kind, id, revision }) => {
                let is_ambiguous =
                    id.split('/').next().is_some_and(|owner| owner == "buckets" || HUB_KINDS.contains(&owner));
                if *kind == "models" && !is_ambiguous {
                    write!(f, "hf://{id}")
                } else {
                    write!(f, "hf://{kind}/{id}")
                }?;
                if let Some(revision) = revision {
                    write!(f, "@{}", encode_component(revision))?;
                }
            }
            UrlRoot::Web(url) => return write!(f, "{}{}", url.origin().ascii_serialization(), url.path()),
            UrlRoot::List => return write!(f, "urls://{}", self.path),
        }
        if self.path.is_empty() { Ok(()) } else { write!(f, "/{}", self.path) }
    }
}

impl fmt::Debug for ObjectUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.shown())
    }
}

impl FromStr for ObjectUrl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::parse(text)
    }
}

impl Serialize for ObjectUrl {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ObjectUrl {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> ObjectUrl {
        ObjectUrl::parse(text).unwrap()
    }

    #[test]
    fn urls_are_shown_as_they_were_written() {
        for text in [
            "s3://bucket",
            "s3://bucket/a b/%20+#?*ü/",
            "gs://my.bucket//a",
            "az://container/a",
            "hf://owner/name",
            "hf://kernels/owner/name",
            "hf://models/buckets/name",
            "hf://datasets/owner/name@v1.0/data/a@b",
            "hf://datasets/owner/name@refs%2Fconvert%2Fparquet/default",
            "https://example.com:8443/a%20b/c",
            "urls:///tmp/list.txt",
        ] {
            assert!(ObjectUrl::is_url(text));
            assert_eq!(url(text).to_string(), text);
        }
        assert_eq!(url("hf://models/o/n@refs/pr/1/a"), url("hf://o/n@refs%2Fpr%2F1/a"));
        assert!(!["/data", "a/s3://b", "torchfs://a", "s3:/a", "://a"].into_iter().any(ObjectUrl::is_url));
    }

    #[test]
    fn parents_and_names_make_up_the_url() {
        for (text, parent, name) in [
            ("s3://b/x/y", "s3://b/x/", "y"),
            ("hf://o/n@r/y", "hf://o/n@r", "y"),
            ("https://example.com/x/a%20b", "https://example.com/x/", "a b"),
        ] {
            assert_eq!((url(text).parent(), url(text).name()), (Some(url(parent)), Some(name)));
            assert_eq!(url(parent).join(name), url(text));
        }
        assert_eq!((url("s3://b/").parent(), url("s3://b/").name()), (None, Some("b")));
        assert_eq!(url("s3://b/x/").name(), Some("x"));
    }

    #[test]
    fn no_text_has_a_secret() {
        let signed = url("https://user:SECRET@example.com/a?signature=SECRET#SECRET");
        let texts = format!("{signed} {signed:?} {}", serde_json::to_string(&signed).unwrap());
        assert_eq!(texts, r#"https://example.com/a https://example.com/a "https://example.com/a""#);
        for bad in
            ["s3://key:SECRET@b/a", "hf://u:SECRET@o/n", "https://u:SECRET@/", "ftp://u:SECRET@h", "s3://", "hf://o"]
        {
            let error = ObjectUrl::parse(bad).unwrap_err();
            assert!(error.kind() == ErrorKind::InvalidInput && !error.to_string().contains("SECRET"), "{error}");
        }
    }
}
