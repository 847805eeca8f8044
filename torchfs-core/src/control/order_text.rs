//! Parses the text of an order, as written to `.torchfs/schedule` or stored in a file. docs/mount/schedule.md defines
//! it.

use super::named_orders::Until;
use crate::cache::PAGE_BYTES;
use crate::client::{EpochOrder, PathList};
use crate::policy::OrderName;
use crate::remote_path::without_scheme;
use crate::{Error, ErrorKind, Result};
use serde::Deserialize;
use std::borrow::Cow;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The first line, if it is a JSON object.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct OrderHeader {
    epoch: Option<u64>,
    folder: Option<String>,
    rank: u32,
    world_size: Option<u32>,
    workers: usize,
    batch_size: usize,
    name: Option<OrderName>,
    begins: bool,
    continues: bool,
    ranges: bool,
    until: Option<Until>,
}

/// What a text asks for.
#[derive(Debug)]
pub(super) struct OrderRequest {
    pub name: Option<OrderName>,
    pub epoch: u64,
    /// `None` for a text of empty lines, and for a name without lines.
    pub order: Option<EpochOrder>,
    /// The epoch is read from now on.
    pub begins: bool,
    /// It is a further part of the name's last epoch.
    pub continues: bool,
    pub until: Option<Until>,
}

/// Parses an order. `epoch` is its epoch if the text does not name one. Paths may begin with `mountpoint`. Returns
/// `None` if all lines are empty, which withdraws all orders, or if the text has a name and no other lines.
/// The error has the number of the invalid line.
pub fn parse_order(text: &[u8], mountpoint: Option<&Path>, epoch: u64) -> Result<Option<EpochOrder>> {
    Ok(parse_request(text, mountpoint, |_| epoch)?.order)
}

/// As [`parse_order`]. `next_epoch` gives the epoch of a name if the text has no number.
pub(super) fn parse_request(
    text: &[u8],
    mountpoint: Option<&Path>,
    next_epoch: impl FnOnce(Option<&OrderName>) -> u64,
) -> Result<OrderRequest> {
    let text = std::str::from_utf8(text).map_err(|error| {
        let line = text[..error.valid_up_to()].iter().filter(|&&byte| byte == b'\n').count() + 1;
        wrong(line, "is not UTF-8; files with such names are announced by index: see docs/mount/schedule.md")
    })?;
    // Some editors write a byte order mark at the start of a file.
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut lines = text.split('\n').map(without_return).zip(1..).filter(|(line, _)| !line.is_empty()).peekable();
    let first = lines.clone().find(|(line, _)| !line.trim().is_empty());
    let header = match first.filter(|(line, _)| line.trim_start().starts_with('{')) {
        Some((line, number)) => {
            while lines.next_if(|&(_, other)| other <= number).is_some() {}
            parse_header(line, number)?
        }
        None => OrderHeader::default(),
    };
    let (name, begins, continues, until) = (header.name.clone(), header.begins, header.continues, header.until);
    let epoch = header.epoch.unwrap_or_else(|| next_epoch(name.as_ref()));
    let has_order = match name {
        Some(_) => lines.clone().any(|(line, _)| !line.trim().is_empty()),
        None => first.is_some() || lines.peek().is_some(),
    };
    let order = has_order.then(|| parse_entries(header, epoch, lines, mountpoint)).transpose()?;
    Ok(OrderRequest { name, epoch, order, begins, continues, until })
}

fn parse_header(line: &str, number: usize) -> Result<OrderHeader> {
    let header: OrderHeader =
        serde_json::from_str(line.trim()).map_err(|error| wrong(number, &format!("is no header: {error}")))?;
    if header.name.is_none() && (header.begins || header.until.is_some()) {
        return Err(wrong(number, r#"has "begins" or "until", which need a "name""#));
    }
    if header.continues && (header.name.is_none() || header.epoch.is_none()) {
        return Err(wrong(number, r#"has "continues", which needs a "name" and an "epoch""#));
    }
    if header.ranges && (header.name.is_none() || header.folder.is_some()) {
        return Err(wrong(number, r#"has "ranges", which needs a "name" and no "folder""#));
    }
    Ok(header)
}

fn parse_entries<'a>(
    header: OrderHeader,
    epoch: u64,
    lines: impl Iterator<Item = (&'a str, usize)>,
    mountpoint: Option<&Path>,
) -> Result<EpochOrder> {
    let order = match header.folder {
        Some(folder) => {
            // The path was text, so the rest of it is text too.
            let folder = String::from_utf8_lossy(within(folder.as_bytes(), mountpoint)).into_owned();
            let lines = lines.map(|(line, number)| (line.trim(), number)).filter(|(line, _)| !line.is_empty());
            EpochOrder::indices(epoch, folder, lines.map(index).collect::<Result<_>>()?)
        }
        None => {
            let mut paths = PathList::default();
            let mut ranges = Vec::new();
            for (line, number) in lines.filter(|(line, _)| !line.trim().is_empty()) {
                if header.ranges && line.trim_start().starts_with('[') {
                    let (path, range) = path_with_range(line, number)?;
                    paths.push(within(path.as_bytes(), mountpoint));
                    ranges.push(Some(if mountpoint.is_some() { pages_of(range) } else { range }));
                } else {
                    paths.push(within(path((line, number))?.as_bytes(), mountpoint));
                    ranges.extend(header.ranges.then_some(None));
                }
            }
            EpochOrder::paths(epoch, paths).with_ranges(ranges)
        }
    };
    let order = order.with_rank(header.rank, header.world_size.unwrap_or(1))?;
    let order = order.with_workers(header.workers, header.batch_size).continuing(header.continues);
    Ok(match header.name {
        Some(name) => order.with_name(name),
        None => order,
    })
}

/// Removes the carriage return with which editors on Windows end a line.
fn without_return(line: &str) -> &str {
    line.strip_suffix('\r').unwrap_or(line)
}

fn wrong(line: usize, what: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, format!("line {line} {what}"))
}

fn index((line, number): (&str, usize)) -> Result<u32> {
    if !line.bytes().all(|byte| byte.is_ascii_digit()) {
        let what = "the header names a directory, so each line must be an index from 0";
        return Err(wrong(number, &format!("is no index: '{}'; {what}", shortly(line))));
    }
    // A number that is too large counts as unknown, like any number past the end of the list.
    Ok(line.parse().unwrap_or(u32::MAX))
}

fn path((line, number): (&str, usize)) -> Result<Cow<'_, str>> {
    match line.as_bytes()[0] {
        b'"' => {
            let parsed: std::result::Result<String, _> = serde_json::from_str(line);
            parsed.map(Cow::Owned).map_err(|error| wrong(number, &format!("is no JSON string: {error}")))
        }
        b'{' => Err(wrong(number, "begins with { but is not the first line; write such a path as a JSON string")),
        _ => Ok(Cow::Borrowed(line)),
    }
}

fn path_with_range(line: &str, number: usize) -> Result<(String, Range<u64>)> {
    let invalid = |error| wrong(number, &format!(r#"is no range of the form ["path", offset, length]: {error}"#));
    let (path, offset, len): (String, u64, u64) = serde_json::from_str(line).map_err(invalid)?;
    Ok((path, offset..offset.saturating_add(len)))
}

/// The kernel reads whole pages.
fn pages_of(range: Range<u64>) -> Range<u64> {
    if range.is_empty() {
        return range;
    }
    range.start / PAGE_BYTES * PAGE_BYTES..range.end.checked_next_multiple_of(PAGE_BYTES).unwrap_or(u64::MAX)
}

/// Removes the mountpoint from a path below it, or the scheme from a URL.
fn within<'a>(path: &'a [u8], mountpoint: Option<&Path>) -> &'a [u8] {
    let below = |mountpoint: &Path| path.strip_prefix(mountpoint.as_os_str().as_bytes());
    mountpoint
        .and_then(below)
        .filter(|rest| rest.first().is_none_or(|&byte| byte == b'/'))
        .unwrap_or(without_scheme(path))
}

fn shortly(line: &str) -> String {
    const SHOWN_MAX: usize = 60;
    if line.chars().count() <= SHOWN_MAX {
        line.to_owned()
    } else {
        line.chars().take(SHOWN_MAX).chain(['…']).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<EpochOrder>> {
        parse_order(text.as_bytes(), Some(Path::new("/mnt/torchfs")), 7)
    }

    fn shown(text: &str) -> String {
        format!("{:?}", parse(text).expect("is understood").expect("is no empty text"))
    }

    #[test]
    fn a_plain_list_of_paths_is_of_the_next_epoch() {
        let order = EpochOrder::paths(7, vec!["b/2".to_owned(), "./a/1".to_owned(), "/c".to_owned(), "c d".to_owned()]);
        assert_eq!(shown("b/2\n\n./a/1\n/mnt/torchfs/c\nc d"), format!("{order:?}"));
    }

    #[test]
    fn a_header_says_what_the_lines_are() {
        let order = EpochOrder::indices(3, "train", vec![2, 0, u32::MAX]).with_rank(1, 4).expect("a rank");
        let text = r#"{"epoch": 3, "folder": "train", "rank": 1, "world_size": 4, "workers": 2, "batch_size": 8}"#;
        assert_eq!(
            shown(&format!("{text}\n2\n0\n99999999999999999999999\n")),
            format!("{:?}", order.with_workers(2, 8))
        );
        let order = EpochOrder::paths(9, vec!["{x}\n".to_owned(), "\"".to_owned()]);
        assert_eq!(shown("{\"epoch\": 9}\n\"{x}\\n\"\n\"\\\"\"\n"), format!("{order:?}"));
    }

    #[test]
    fn a_directory_may_be_written_in_any_usual_form() {
        for (folder, meant) in [("/mnt/torchfs/train", "/train"), ("/mnt/torchfs", ""), ("train", "train")] {
            let order = EpochOrder::indices(7, meant.to_owned(), vec![1]);
            assert_eq!(shown(&format!("{{\"folder\": \"{folder}\"}}\n1\n")), format!("{order:?}"));
        }
    }

    #[test]
    fn lines_may_end_as_on_windows() {
        let order = EpochOrder::paths(3, vec!["a b".to_owned(), "c\r".to_owned()]);
        assert_eq!(shown("\u{feff}{\"epoch\": 3}\r\na b\r\n\r\n\"c\\r\"\r\n"), format!("{order:?}"));
        assert!(parse("\u{feff}\r\n").expect("is understood").is_none());
    }

    #[test]
    fn spaces_around_the_header_and_indices_do_no_harm() {
        let order = EpochOrder::indices(3, "train", vec![2, 0]);
        let text = " \n \t{\"epoch\": 3, \"folder\": \"train\"}\u{a0}\n2 \n  \n\t0 \r\n";
        assert_eq!(shown(text), format!("{order:?}"));
        assert_eq!(shown(" a \n"), format!("{:?}", EpochOrder::paths(7, vec![" a ".to_owned()])), "part of a name");
    }

    #[test]
    fn a_list_may_have_urls_and_lines_of_spaces() {
        let order = EpochOrder::paths(7, vec!["/a".to_owned(), " ".to_owned()]);
        assert_eq!(shown("torchfs:///a\n \t\n\" \"\n"), format!("{order:?}"));
    }

    #[test]
    fn an_empty_text_is_no_order() {
        for text in ["", "\n", "\n\n"] {
            assert!(parse(text).expect("is understood").is_none(), "{text:?}");
        }
    }

    #[test]
    fn what_is_wrong_is_named_with_its_line() {
        for (text, line, what) in [
            ("{\"epochs\": 3}\na\n", 1, "unknown field `epochs`"),
            ("{\"epoch\": -3}\n", 1, "is no header"),
            ("{\"name\": \"\"}\na\n", 1, "1 to 200 bytes"),
            ("{\"name\": \"a\", \"until\": \"noon\"}\na\n", 1, "`exit` or `close`"),
            ("{\"begins\": true}\na\n", 1, "need a \"name\""),
            ("{nonsense\n", 1, "is no header"),
            ("a\n{\"epoch\": 3}\n", 2, "is not the first"),
            ("a\n\n\"b\n", 3, "is no JSON string"),
            ("{\"folder\": \"\"}\n1\nx1\n", 3, "'x1'"),
            ("{\"folder\": \"\"}\n-1\n", 2, "'-1'"),
        ] {
            let error = parse(text).expect_err(text);
            assert_eq!(error.kind(), ErrorKind::InvalidInput, "{text}");
            let message = error.to_string();
            assert!(message.contains(&format!("line {line} ")) && message.contains(what), "{message}");
        }
        let error = parse_order(b"a\nb\n\xff\n", None, 0).expect_err("is not UTF-8");
        assert!(error.to_string().contains("line 3 "), "{error}");
        assert_eq!(
            parse("{\"rank\": 4, \"world_size\": 4}\na\n").expect_err("no such rank").kind(),
            ErrorKind::InvalidInput
        );
    }

    #[test]
    fn only_what_is_below_the_mountpoint_is_taken_from_there() {
        let mountpoint = Some(Path::new("/mnt/torchfs"));
        assert_eq!(within(b"/mnt/torchfs/a", mountpoint), b"/a");
        assert_eq!(within(b"/mnt/torchfs2/a", mountpoint), b"/mnt/torchfs2/a");
        assert_eq!(within(b"/mnt/torchfs", mountpoint), b"");
        assert_eq!(within(b"/a", None), b"/a");
    }
}
