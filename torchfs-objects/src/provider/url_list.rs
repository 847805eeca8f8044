//! [`UrlList`]: a text file of URLs, and the names of their files. A bad line spoils no other. A list of failed URLs says
//! how the whole list named them, so that a second run fills the same places.

use super::url_table::{TableLayout, lines_of_row};
use crate::object_url::{ObjectUrl, UrlRoot, encode_path};
use percent_encoding::percent_decode_str;
use std::borrow::Cow;
use std::collections::HashMap;
use torchfs_protocol::text::printable;
use torchfs_protocol::{Error, ErrorKind, Result};
use url::{Position, Url};

/// Begins a list of failed URLs.
pub const PARTIAL_LIST_MARK: &str = "# torchfs: part of a list, with names ";
const BY_HOST: &str = "that begin with the host";
const BELOW: &str = "below /";

#[derive(Default)]
pub(super) struct UrlList {
    /// Sorted by key.
    pub(super) files: Vec<WebFile>,
    pub(super) refused: Vec<RefusedLine>,
    /// The path that the names leave out. `None` if they begin with the host.
    pub(super) directory: Option<String>,
    /// Whether the target may have files that belong to the list, although no line names them.
    pub(super) is_partial: bool,
}

pub(super) struct WebFile {
    pub(super) key: String,
    pub(super) url: Url,
}

pub(super) struct RefusedLine {
    /// The name of its file, or `line N`.
    pub(super) name: String,
    text: String,
    pub(super) error: Error,
}

impl UrlList {
    /// Names each URL by its path below the deepest common directory, or by host and path if there are several servers.
    /// `file_name` is that of the list.
    pub(super) fn parse(text: &str, file_name: &str) -> Result<Self> {
        let has_content = |line: &str| line.contains(|c: char| !c.is_whitespace() && !",;\"".contains(c));
        let all = rows_of(text);
        let lines = all.iter().map(|(row, number)| (&**row, number));
        let rows: Vec<&str> =
            lines.clone().map(|(row, _)| row).filter(|line| has_content(line) && !line.starts_with('#')).collect();
        let layout = TableLayout::of(&rows, file_name.to_ascii_lowercase().ends_with(".csv"));
        let mut is_header_due = layout.has_header();
        let (mut list, mut naming) = (UrlList::default(), None);
        for (line, number) in lines {
            if let Some(stated) = line.strip_prefix(PARTIAL_LIST_MARK) {
                if naming.replace(stated).is_some_and(|earlier| earlier != stated) {
                    return Err(invalid(format!("line {number} begins a part of another list; copy each by itself")));
                }
            } else if has_content(line) && !layout.is_comment(line) && !std::mem::take(&mut is_header_due) {
                match layout.url_in(line).and_then(|url| parse_url(&url)) {
                    Ok(file) => list.files.push(file),
                    Err(reason) => list.refuse(format!("line {number}"), line, format!("line {number} {reason}")),
                }
            }
        }
        if let ([], [first, ..]) = (&list.files[..], &list.refused[..]) {
            return Err(first.error.clone());
        }
        list.is_partial = naming.is_some() || !list.refused.is_empty();
        list.directory = match naming.map(|stated| (stated, stated.strip_prefix(BELOW))) {
            None => common_directory(&list.files),
            Some((BY_HOST, _)) => None,
            Some((_, Some(directory))) => Some(percent_decode_str(directory).decode_utf8_lossy().into_owned()),
            Some(_) => return Err(invalid("the line that begins with `# torchfs:` is damaged".to_owned())),
        };
        list.name_files();
        Ok(list)
    }

    fn name_files(&mut self) {
        let mut files = std::mem::take(&mut self.files);
        files.retain_mut(|file| {
            file.key = match self.directory.as_ref().map(|directory| file.key.strip_prefix(directory)) {
                None => format!("{}/{}", &file.url[Position::BeforeHost..Position::AfterPort], file.key),
                Some(Some(key)) => key.to_owned(),
                Some(None) => {
                    let reason = "the URL is not below the directory that the first line of the list names";
                    self.refuse(file.key.clone(), file.url.as_str(), reason.to_owned());
                    return false;
                }
            };
            true
        });
        files.sort_unstable_by(|a, b| (&a.key, &a.url).cmp(&(&b.key, &b.url)));
        files.dedup_by(|a, b| a.url == b.url);
        let (mut files, mut contested) = (files.into_iter().peekable(), None);
        while let Some(file) = files.next() {
            if files.peek().is_some_and(|next| next.key == file.key) || contested.as_ref() == Some(&file.key) {
                let reason = format!("two different URLs would both have the name {:?}", file.key);
                self.refuse(file.key.clone(), file.url.as_str(), reason);
                contested = Some(file.key);
            } else {
                self.files.push(file);
            }
        }
    }

    fn refuse(&mut self, name: String, text: &str, reason: String) {
        self.refused.push(RefusedLine { name, text: text.to_owned(), error: invalid(reason) });
    }

    pub(super) fn find(&self, key: &str) -> Option<&WebFile> {
        self.files.binary_search_by(|file| file.key.as_str().cmp(key)).ok().map(|index| &self.files[index])
    }

    /// The files in an order that takes one from each server in turn.
    pub(super) fn interleaved(&self) -> Vec<&WebFile> {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        let ranks = self.files.iter().map(|file| {
            let count = counts.entry(&file.url[Position::BeforeHost..Position::AfterPort]).or_default();
            *count += 1;
            (*count, file)
        });
        let mut ranked: Vec<_> = ranks.collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, file)| file).collect()
    }

    /// The text of a list with the URLs of these names, each after its error.
    pub(super) fn part(&self, failures: &[(&str, &Error)]) -> String {
        let mut text = match &self.directory {
            Some(directory) => format!("{PARTIAL_LIST_MARK}{BELOW}{}\n", encode_path(directory)),
            None => format!("{PARTIAL_LIST_MARK}{BY_HOST}\n"),
        };
        let errors: HashMap<&str, &Error> = failures.iter().copied().collect();
        let files = self.files.iter().map(|file| (file.key.as_str(), file.url.as_str(), None));
        let refused = self.refused.iter().map(|line| (line.name.as_str(), line.text.as_str(), Some(&line.error)));
        for (name, line, own_error) in files.chain(refused) {
            if let Some(error) = errors.get(name) {
                text += &format!("# {}\n{line}\n", printable(own_error.unwrap_or(error).to_string().as_bytes()));
            }
        }
        text
    }
}

/// The rows, each with the number of its first line. Outside of JSON, a line also ends at the separators of Unicode.
fn rows_of(text: &str) -> Vec<(Cow<'_, str>, usize)> {
    let ends = |line: &str| if line.starts_with("{\"") { &[][..] } else { &['\u{85}', '\u{2028}', '\u{2029}'] };
    let lines: Vec<&str> = text.split('\n').flat_map(|line| line.split(ends(line))).map(str::trim).collect();
    let (mut rows, mut at) = (Vec::with_capacity(lines.len()), 0);
    while let count @ 1.. = lines_of_row(&lines[at..]) {
        rows.push((if count == 1 { lines[at].into() } else { lines[at..at + count].join(" ").into() }, at + 1));
        at += count;
    }
    rows
}

/// Returns a URL with its whole path as key, or what is wrong with its line.
fn parse_url(text: &str) -> Result<WebFile, &'static str> {
    if text.contains(|c: char| c == char::REPLACEMENT_CHARACTER || c.is_control()) {
        return Err("has control characters or is not UTF-8; save the list as UTF-8");
    }
    match ObjectUrl::parse(text) {
        Ok(ObjectUrl { root: UrlRoot::Web(url), path }) if !path.is_empty() && !path.ends_with('/') => {
            Ok(WebFile { key: path, url: *url })
        }
        _ => Err("is not the https:// or http:// URL of a file"),
    }
}

/// `None` if the files are on several servers.
fn common_directory(files: &[WebFile]) -> Option<String> {
    let (first, origin) = files.first().map(|first| (first, first.url.origin()))?;
    files.iter().all(|file| file.url.origin() == origin).then(|| {
        let mut directories = first.key.rmatch_indices('/').map(|(slash, _)| &first.key[..=slash]);
        let common = directories.find(|directory| files.iter().all(|file| file.key.starts_with(directory)));
        common.unwrap_or_default().to_owned()
    })
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys, and then the refused names after `!`.
    fn names(text: &str) -> Vec<String> {
        let list = UrlList::parse(text, "list").unwrap();
        let refused = list.refused.iter().map(|line| format!("!{}", line.name));
        list.files.iter().map(|file| file.key.clone()).chain(refused).collect()
    }

    #[test]
    fn urls_are_named_below_their_common_directory() {
        let list = "# shards\nhttps://h/d/train/a%20b?sig=1\n\nhttps://h/d/test/a\nhttps://h/d/test/a";
        assert_eq!(names(list), ["test/a", "train/a b"]);
        assert_eq!(names("https://h/d/a"), ["a"]);
        assert_eq!(names("https://h/d/a\nhttp://g:81/d/a"), ["g:81/d/a", "h/d/a"]);
    }

    #[test]
    fn columns_comments_and_quotes_are_not_part_of_a_url() {
        assert_eq!(names("https://h/a.csv\t123\n\"https://h/b\"\nhttps://h/c  # last\n,,"), ["a.csv", "b", "c"]);
    }

    #[test]
    fn a_table_gives_its_urls_and_a_url_keeps_its_commas() {
        let cases: [(&str, &str, &[&str]); 21] = [
            ("l.csv", "url,text\nU/a,\"a \"\"cat\"\"\n\nU/x\"\nU/b,dog", &["a", "b"]),
            ("l.csv", "\"a\r\ncat\",U/a\r\ndog,U/b", &["a", "b"]),
            ("l.csv", "U/a,\"cat\nU/b,\"dog\nU/c,cow", &["a", "b", "c"]),
            (
                "l",
                "{\"URL\": \"U/a\", \"t\": \"U/x\u{2028}\"}\n{\"i\":\"U/b\"}\n{}",
                &["a", "b", "line 3 has no field with a URL"],
            ),
            ("l.tsv", "a \"cat #1\tU/a\n#sun\tU/b\t3\n# old\tU/c\nU/d\tfrom U/x", &["a", "b", "d"]),
            ("l.tsv", "caption\timage_url\nU/x, a cat\tU/a", &["a"]),
            ("l.csv", "U/a,cat\nU/b?w=1,\"a, \"\"dog\"\"\"\n\"U/c,d\",e", &["a", "b?w=1", "c,d"]),
            ("l.csv", "U/a;a cat, asleep\nU/b;a dog, awake", &["a", "b"]),
            ("l.csv", "U/a,1.jpg\nU/b,2.jpg", &["a,1.jpg", "b,2.jpg"]),
            ("l.csv", "U/a,1\nU/b", &["a,1", "b"]),
            ("l", "URL,TEXT\nU/a,cat\nU/b,U/x", &["a", "b"]),
            ("l", "url\nU/a,1", &["a,1"]),
            ("l", "\"a cat, asleep\",U/a,3\na dog;U/b\n\"U/c\",d", &["a", "b", "c"]),
            ("l", "U/a.jpg,a cat", &["a.jpg"]),
            ("l", "U/a,1\nU/b.jpg;id=2\nU/c, d.pdf\n'U/e,f'", &["a,1", "b.jpg;id=2", "c,%20d.pdf", "e,f"]),
            ("l", "#old,U/x\n#U/y\t1\nU/a", &["a"]),
            ("l", "U/a?s=1\u{2028}U/b\u{2029}# c\u{85}U/d", &["a?s=1", "b", "d"]),
            ("l", "U/a\nU/b?s=1\u{a0}U/c", &["a", "line 2 has several URLs"]),
            ("l", "U/a\nU/b\tU/c\nU/d.jpg,U/e.jpg", &["a", "line 2 has several URLs", "line 3 has several URLs"]),
            ("l", "U/a\na cat U/b", &["a", "line 2 has text before its URL"]),
            ("l", "url,text\nU/a,cat\nU/b,c,dog", &["a", "line 3 has more columns than the header"]),
        ];
        for (file_name, text, expected) in cases {
            let list = UrlList::parse(&text.replace("U/", "https://h/"), file_name).unwrap();
            let urls = list.files.iter().map(|file| file.url.as_str().replace("https://h/", ""));
            let reasons = list.refused.iter().map(|line| line.error.to_string().split(';').next().unwrap().to_owned());
            assert_eq!(urls.chain(reasons).collect::<Vec<_>>(), expected, "{text:?}");
        }
    }

    #[test]
    fn a_bad_line_spoils_no_other() {
        let list = "no address\nhttps://h/a\nhttps://h/b?1\nhttps://h/b?2\nhttps://h/c https://h/d\nhttps://h/\u{fffd}";
        assert_eq!(names(list), ["a", "!line 1", "!line 5", "!line 6", "!b", "!b"]);
        assert!(UrlList::parse("\n/local/file", "list").err().unwrap().to_string().contains("line 2 is not"));
    }

    #[test]
    fn a_part_of_a_list_has_the_names_of_the_whole() {
        let error = invalid("two\nlines".to_owned());
        for (text, key) in
            [("https://h/d%0A/x/a?s=1\nhttps://h/d%0A/y/b", "x/a"), ("https://h/d/a?s=1\nhttps://g/b", "h/d/a")]
        {
            let part = UrlList::parse(text, "list").unwrap().part(&[(key, &error)]);
            assert_eq!(names(&part), [key]);
            assert!(part.ends_with("?s=1\n") && UrlList::parse(&part, "list").unwrap().is_partial, "{part}");
        }
    }
}
