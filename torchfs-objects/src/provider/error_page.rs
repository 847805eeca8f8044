//! Tells a file from the web page that a server sends in its place with the status 200. The type of an answer is not
//! enough, because scripts send real data as `text/html`. So name, type and first bytes are judged together.

use crate::transport::header;
use http::HeaderMap;
use torchfs_protocol::{Error, ErrorKind, Result};

/// So many bytes of an answer show whether it is a page.
pub(crate) const START_BYTES: u64 = 512;

/// Suffixes that do not rule out a page: those of pages, of the scripts that make them, and of domains.
const PAGE_SUFFIXES: &str = "html htm xhtml xht shtml phtml mhtml mht hta html5 php php3 php4 php5 asp aspx ashx jsp \
                             jspx jsf faces do action cgi fcgi pl cfm com org net edu gov io";
/// Formats whose first bytes are not text.
const BINARY_SUFFIXES: &str = "parquet arrow feather orc avro npy npz pt pth bin pkl ckpt safetensors gguf onnx h5 \
                               hdf5 tfrecord tar zip gz tgz bz2 xz zst lz4 7z rar jpg jpeg png gif webp avif bmp tif \
                               tiff wav flac mp3 ogg opus m4a mp4 mkv webm avi mov";
/// Other formats that never begin like a page.
const DATA_SUFFIXES: &str = "pdf csv tsv json jsonl ndjson";

/// What the name of a file says about its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NamedFormat {
    /// It may be a page.
    Any,
    /// It is no page, but may have markup, like a template.
    Other,
    Data,
    Binary,
}

impl NamedFormat {
    pub(super) fn of(path: &str) -> Self {
        let name = last_name(path);
        let Some((stem, suffix)) = name.rsplit_once('.') else { return NamedFormat::Any };
        let is_in = |list: &str, suffix: &str| list.split(' ').any(|known| known == suffix);
        // The end of a number, a version or a title is no suffix.
        let is_suffix = suffix.starts_with(|c: char| c.is_ascii_alphabetic())
            && suffix.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        match suffix {
            _ if is_in(BINARY_SUFFIXES, suffix) => NamedFormat::Binary,
            _ if is_in(DATA_SUFFIXES, suffix) => NamedFormat::Data,
            // As in `index.html.de`.
            _ if !is_suffix || is_in(PAGE_SUFFIXES, suffix) || stem.ends_with(".html") => NamedFormat::Any,
            _ => NamedFormat::Other,
        }
    }

    /// Whether only the first bytes of an answer show that it is the file.
    pub(super) fn needs_start(self, headers: &HeaderMap) -> bool {
        self >= NamedFormat::Data || (self == NamedFormat::Other && has_page_type(headers))
    }

    /// Refuses an answer that [needs its start](Self::needs_start), if that is of a page.
    pub(super) fn check_start(self, headers: &HeaderMap, start: &[u8]) -> Result<()> {
        let start = start.strip_prefix("\u{feff}".as_bytes()).unwrap_or(start).trim_ascii_start();
        let start = &start[..start.len().min(START_BYTES as usize)];
        let is_text = !start.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace());
        let text = String::from_utf8_lossy(start).to_ascii_lowercase();
        let begins_with = |tags: &str| tags.split(',').any(|tag| text.starts_with(tag));
        let is_document = begins_with("<!doctype html,<html>,<html ,<html\n,<html\r,<head>,<body>,<body ");
        let has_markup = || {
            begins_with("<!--,<head,<meta,<title,<script,<style,<link,<div,<center,<h1,<h2,<h3,<p>,<pre,<br,<b>")
                || (text.starts_with('<') && (self == NamedFormat::Data || text.contains("<html")))
        };
        let is_document = is_document || (self >= NamedFormat::Data && begins_with("<!--") && text.contains("<html"));
        let is_message = self == NamedFormat::Binary && begins_with("{") && has_type(headers, "application/json");
        let is_page =
            is_document || is_message || (has_page_type(headers) && (self == NamedFormat::Binary || has_markup()));
        if is_text && is_page {
            let message = "the server sends a web page, and not the file; it may need a login, or be out of order";
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        Ok(())
    }

    /// Refuses an answer to a request for `path` that is a page with another name.
    pub(super) fn check_redirect(self, path: &str, response: &reqwest::Response) -> Result<()> {
        let is_redirected = last_name(response.url().path()) != last_name(path);
        if self != NamedFormat::Any && is_redirected && has_page_type(response.headers()) {
            let message = "the server redirects to a web page, and does not send the file; it may need a login";
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        }
        Ok(())
    }
}

fn has_page_type(headers: &HeaderMap) -> bool {
    has_type(headers, "text/html") || has_type(headers, "application/xhtml")
}

fn has_type(headers: &HeaderMap, start: &str) -> bool {
    header(headers, "content-type").unwrap_or_default().to_ascii_lowercase().starts_with(start)
}

fn last_name(path: &str) -> String {
    path.rsplit('/').find(|name| !name.is_empty()).unwrap_or_default().to_ascii_lowercase()
}
