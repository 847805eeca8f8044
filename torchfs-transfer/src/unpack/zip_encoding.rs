//! [`ZipEncoding`]: the code page of the names in a zip archive. Windows writes its own, and the archive does not say which.

use oem_cp::code_table::DECODING_TABLE_CP_MAP;
use std::str::FromStr;
use torchfs_core::{Error, ErrorKind};
use torchfs_protocol::text::printable;

/// An encoding of names, parsed from a code page such as `cp932` or `850`, or from a name such as `shift_jis` or `gbk`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ZipEncoding(NameDecoder);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NameDecoder {
    Dos(u16),
    Web(&'static encoding_rs::Encoding),
}

impl ZipEncoding {
    /// Returns `None` if the encoding has no such text.
    pub(super) fn decode(self, name: &[u8]) -> Option<String> {
        match self.0 {
            NameDecoder::Dos(page) => DECODING_TABLE_CP_MAP.get(&page)?.decode_string_checked(name),
            NameDecoder::Web(encoding) => {
                encoding.decode_without_bom_handling_and_without_replacement(name).map(String::from)
            }
        }
    }
}

impl FromStr for ZipEncoding {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let name = text.trim().to_ascii_lowercase();
        let number = ["cp", "ibm", "windows", "oem"].iter().find_map(|prefix| name.strip_prefix(prefix));
        let label = match number.unwrap_or(&name).trim_start_matches(['-', '_', ' ']).parse::<u16>() {
            Ok(page) if DECODING_TABLE_CP_MAP.contains_key(&page) => return Ok(ZipEncoding(NameDecoder::Dos(page))),
            Ok(932) => "shift_jis".to_owned(),
            Ok(936) => "gbk".to_owned(),
            Ok(950) => "big5".to_owned(),
            Ok(65001) => "utf-8".to_owned(),
            Ok(page) => format!("windows-{page}"),
            Err(_) => name,
        };
        let found =
            [label.replace('_', "-"), label].iter().find_map(|it| encoding_rs::Encoding::for_label(it.as_bytes()));
        found.filter(|it| it.is_ascii_compatible()).map(|it| ZipEncoding(NameDecoder::Web(it))).ok_or_else(|| {
            let message = format!(
                "'{}' is no known encoding of names; usual ones are cp932 (Japanese), cp936 (Chinese), cp950 \
                 (traditional Chinese), cp949 (Korean), cp866 (Russian) and cp850 (western Europe)",
                printable(text.as_bytes())
            );
            Error::new(ErrorKind::InvalidInput, message)
        })
    }
}
