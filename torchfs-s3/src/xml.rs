//! The XML of S3: [`XmlWriter`] for answers, and readers for what clients send.

use crate::error::{S3Error, S3Result};
use quick_xml::Reader;
use quick_xml::escape::resolve_predefined_entity;
use quick_xml::events::Event;
use std::fmt::{Display, Write};

/// A checksum of each kind, and the fields that name a part.
const FIELDS_MAX: usize = 16;

/// The id and the name of the owner of all buckets and objects.
pub const OWNER: &str = "torchfs";

/// Writes one document.
pub struct XmlWriter {
    text: String,
    open: Vec<&'static str>,
}

/// Escapes what passes through it.
struct EscapedText<'a>(&'a mut String);

impl XmlWriter {
    pub fn new(root: &'static str) -> Self {
        // SDKs expect errors without a namespace.
        let namespace = if root == "Error" { "" } else { r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""# };
        XmlWriter { text: format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<{root}{namespace}>"), open: vec![root] }
    }

    pub fn open(&mut self, name: &'static str) -> &mut Self {
        self.text.extend(["<", name, ">"]);
        self.open.push(name);
        self
    }

    pub fn close(&mut self) -> &mut Self {
        if let Some(name) = self.open.pop() {
            self.text.extend(["</", name, ">"]);
        }
        self
    }

    pub fn field(&mut self, name: &'static str, value: impl Display) -> &mut Self {
        self.open(name).content(value).close()
    }

    /// Adds text to the open element.
    pub fn content(&mut self, value: impl Display) -> &mut Self {
        write!(EscapedText(&mut self.text), "{value}").expect("a string takes any text");
        self
    }

    /// An element that names the owner. Attributes may follow the name in `tag`.
    pub fn owner(&mut self, tag: &'static str) -> &mut Self {
        self.text.extend(["<", tag, ">"]);
        self.open.extend(tag.split(' ').next());
        self.field("ID", OWNER).field("DisplayName", OWNER).close()
    }

    pub fn optional(&mut self, name: &'static str, value: Option<impl Display>) -> &mut Self {
        match value {
            Some(value) => self.field(name, value),
            None => self,
        }
    }

    pub fn finish(&mut self) -> String {
        while !self.open.is_empty() {
            self.close();
        }
        std::mem::take(&mut self.text)
    }
}

impl Write for EscapedText<'_> {
    fn write_str(&mut self, mut text: &str) -> std::fmt::Result {
        while let Some(at) = text.bytes().position(|byte| matches!(byte, b'<' | b'>' | b'&' | ..b' ')) {
            self.0.push_str(&text[..at]);
            match text.as_bytes()[at] {
                b'<' => self.0.push_str("&lt;"),
                b'>' => self.0.push_str("&gt;"),
                b'&' => self.0.push_str("&amp;"),
                control => write!(self.0, "&#{control};")?,
            }
            text = &text[at + 1..];
        }
        self.0.push_str(text);
        Ok(())
    }
}

/// A child of a document's root.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct XmlItem {
    pub name: String,
    pub text: String,
    /// The names and texts of its children. Spaces around a text stay, because a key may have them.
    pub fields: Vec<(String, String)>,
}

impl XmlItem {
    pub fn field(&self, name: &str) -> S3Result<&str> {
        let found = self.fields.iter().find(|(field, _)| field == name).map(|(_, text)| text.as_str());
        found.ok_or_else(|| malformed(format!("{} lacks {name}", self.name)))
    }
}

/// Reads a document of at most three levels, whose root has at most `items_max` children.
pub fn read_items(document: &[u8], root: &str, items_max: usize) -> S3Result<Vec<XmlItem>> {
    let mut reader = Reader::from_str(std::str::from_utf8(document).map_err(malformed)?);
    reader.config_mut().expand_empty_elements = true;
    let (mut items, mut depth) = (Vec::<XmlItem>::new(), 0);
    loop {
        let text = match reader.read_event().map_err(malformed)? {
            Event::Start(start) => {
                let name = start.local_name().as_ref().to_owned();
                let has_room = items.len() < items_max;
                depth += 1;
                match (depth, items.last_mut()) {
                    (1, _) if name == root => {}
                    (2, _) if has_room => items.push(XmlItem { name, ..XmlItem::default() }),
                    (2, _) => return Err(malformed(format!("{root} has too many elements"))),
                    (3, Some(item)) if item.fields.len() < FIELDS_MAX => item.fields.push((name, String::new())),
                    _ => return Err(malformed(format!("{name} is not expected here"))),
                }
                continue;
            }
            Event::End(_) if depth == 1 => return Ok(items),
            Event::End(_) => {
                depth -= 1;
                continue;
            }
            Event::Text(text) => text.into_inner(),
            Event::CData(text) => text.into_inner(),
            Event::GeneralRef(reference) => match reference.resolve_char_ref().map_err(malformed)? {
                Some(character) => character.to_string().into(),
                None => {
                    let known = resolve_predefined_entity(&reference);
                    known.ok_or_else(|| malformed("an entity is unknown"))?.into()
                }
            },
            Event::Decl(_) | Event::Comment(_) => continue,
            Event::Eof => return Err(malformed(format!("{root} is missing or incomplete"))),
            _ => return Err(malformed("it may have only elements and text")),
        };
        match (depth, items.last_mut()) {
            (2, Some(item)) => item.text.push_str(&text),
            (3, Some(item)) => item.fields.last_mut().into_iter().for_each(|(_, field)| field.push_str(&text)),
            _ => {}
        }
    }
}

/// The texts of a document of any depth, each with the name of the element before it.
pub fn read_fields(document: &[u8], root: &str) -> S3Result<Vec<(String, String)>> {
    let mut reader = Reader::from_str(std::str::from_utf8(document).map_err(malformed)?);
    reader.config_mut().expand_empty_elements = true;
    reader.config_mut().trim_text(true);
    let (mut fields, mut name, mut depth) = (Vec::new(), String::new(), 0);
    loop {
        match reader.read_event().map_err(malformed)? {
            Event::Start(start) if depth > 0 || start.local_name().as_ref() == root => {
                (name, depth) = (start.local_name().as_ref().to_owned(), depth + 1);
            }
            Event::End(_) if depth == 1 => return Ok(fields),
            Event::End(_) => depth -= 1,
            Event::Decl(_) | Event::Comment(_) => {}
            text @ (Event::Text(_) | Event::CData(_) | Event::GeneralRef(_)) if depth > 0 => {
                fields.push((std::mem::take(&mut name), (*text).to_owned()));
            }
            _ => return Err(malformed(format!("{root} is missing or incomplete"))),
        }
    }
}

pub fn malformed(cause: impl Display) -> S3Error {
    S3Error::bad_request("MalformedXML", format!("the XML is wrong: {cause}"))
}
