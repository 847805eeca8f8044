//! Reads the XML of providers. Text keeps its spaces, and a document that ends early is an error.

use quick_xml::events::Event;
use torchfs_protocol::{Error, ErrorKind, Result};

/// An element that has ended.
pub(crate) struct XmlElement<'a> {
    /// The names from the root to the element.
    pub(crate) path: &'a [&'a str],
    /// The start tag without its brackets.
    pub(crate) tag: &'a str,
    content: &'a str,
}

impl XmlElement<'_> {
    /// The text of an element without children.
    pub(crate) fn text(&self) -> Result<String> {
        if let Some(text) = self.content.strip_prefix("<![CDATA[").and_then(|text| text.strip_suffix("]]>")) {
            return Ok(text.to_owned());
        }
        Ok(quick_xml::escape::unescape(self.content).map_err(malformed)?.into_owned())
    }
}

/// Calls `visit` at the end of each element.
pub(crate) fn walk(document: &[u8], mut visit: impl FnMut(&XmlElement<'_>) -> Result<()>) -> Result<()> {
    let document = std::str::from_utf8(document).map_err(malformed)?.trim_start_matches('\u{feff}');
    let mut reader = quick_xml::Reader::from_str(document);
    reader.config_mut().expand_empty_elements = true;
    let (mut path, mut starts) = (Vec::new(), Vec::new());
    loop {
        let before = reader.buffer_position() as usize;
        match reader.read_event().map_err(malformed)? {
            Event::Start(_) => {
                let after = reader.buffer_position() as usize;
                let tag = document.get(before..after).unwrap_or_default().trim_matches(['<', '>', '/']);
                path.push(tag.split_ascii_whitespace().next().unwrap_or_default());
                starts.push((tag, after));
            }
            Event::End(_) => {
                let (tag, start) = starts.pop().ok_or_else(|| malformed("an element ends twice"))?;
                visit(&XmlElement { path: &path, tag, content: document.get(start..before).unwrap_or_default() })?;
                path.pop();
                if path.is_empty() {
                    return Ok(());
                }
            }
            Event::Eof => return Err(malformed("it ends early")),
            _ => (),
        }
    }
}

fn malformed(reason: impl std::fmt::Display) -> Error {
    Error::new(ErrorKind::Protocol, format!("the response is not the expected XML: {reason}"))
}
