//! [`TableLayout`]: finds the URL in a line of a list, which may be a row of a TSV, CSV or JSONL file. A URL may contain commas
//! and semicolons, so these end it only if the line, the header or the name of the list shows a table.

use super::error_page::NamedFormat;

const SEPARATORS: [char; 2] = [',', ';'];

const ROW_LINES_MAX: usize = 100;

/// What all lines of a list have in common.
#[derive(Debug, Default)]
pub(super) struct TableLayout {
    separator: Option<char>,
    /// The names of the columns in lower case. Empty without a header.
    header: Vec<String>,
    has_captions_first: bool,
}

impl TableLayout {
    /// `rows` are the lines that are neither empty nor comments. `is_csv` is what the name of the list says.
    pub(super) fn of(rows: &[&str], is_csv: bool) -> Self {
        let Some(first) = rows.first() else { return TableLayout::default() };
        let separator = first.find('\t').or_else(|| first.find(SEPARATORS)).and_then(|at| first[at..].chars().next());
        let header = cells(&first.to_lowercase(), separator);
        let mut layout = TableLayout::default();
        if !first.contains(['/', '.', '{']) && header.iter().any(|name| names_url(name)) {
            (layout.separator, layout.header) = (separator, header);
        } else if let Some(separator) = evident_separator(first).or(separator).filter(|_| is_csv) {
            let is_cut_url = |row: &str| is_url(row) && is_of_data(row) && !is_of_data(&cells(row, Some(separator))[0]);
            let is_table = rows.iter().all(|row| row.contains(separator)) && !rows.iter().all(|row| is_cut_url(row));
            layout.separator = is_table.then_some(separator);
        }
        layout.has_captions_first = rows.iter().any(|row| layout.has_caption_first(row));
        layout
    }

    pub(super) fn has_header(&self) -> bool {
        !self.header.is_empty()
    }

    /// Whether a line is a comment, and not a row whose caption begins with a hashtag.
    pub(super) fn is_comment(&self, line: &str) -> bool {
        let is_row = |rest: &str| {
            self.has_captions_first && rest.starts_with(char::is_alphanumeric) && self.has_caption_first(line)
        };
        line.strip_prefix('#').is_some_and(|rest| !is_row(rest))
    }

    /// Returns the text that should be the URL of a row, or what is wrong with the row.
    pub(super) fn url_in(&self, row: &str) -> Result<String, &'static str> {
        if row.starts_with('{')
            && let Ok(fields) = serde_json::from_str(row)
        {
            return url_among(&fields);
        }
        let mut cells = self.cells(row);
        if self.has_header() && self.separator.is_some_and(|it| it != '\t') && cells.len() > self.header.len() {
            return Err("has more columns than the header; put quotes around each value that contains the separator");
        }
        let mut columns: Vec<usize> = (0..cells.len()).filter(|&column| is_url(&cells[column])).collect();
        if columns.len() > 1 && self.has_header() {
            let named = |column: &usize| self.header.get(*column).is_some_and(|name| names_url(name));
            columns = if columns.iter().any(named) { columns.into_iter().filter(named).collect() } else { columns };
        }
        let cell = cells.swap_remove(columns.first().copied().unwrap_or(0));
        let url = unquoted(cell.split_once(" #").map_or(&cell, |(before, _)| before));
        let urls = url.split_whitespace().filter(|word| word.contains("://")).count();
        match columns.len() {
            0 if url.split_whitespace().skip(1).any(is_url) && urls == 1 => {
                Err("has text before its URL; separate columns by tabs or commas")
            }
            count if count > 1 || urls > 1 => Err("has several URLs; give each a line"),
            _ => Ok(url.to_owned()),
        }
    }

    fn cells(&self, row: &str) -> Vec<String> {
        cells(row, self.separator.or_else(|| evident_separator(row)))
    }

    fn has_caption_first(&self, row: &str) -> bool {
        !is_url(row.trim_start_matches('#')) && self.cells(row).iter().any(|cell| is_url(cell))
    }
}

/// The only URL of a JSON object, or the only one with a name like `url`.
fn url_among(fields: &serde_json::Map<String, serde_json::Value>) -> Result<String, &'static str> {
    let urls = fields.iter().filter_map(|(name, value)| Some((name, value.as_str().filter(|it| is_url(it))?)));
    let (named, others): (Vec<_>, Vec<_>) = urls.partition(|(name, _)| names_url(&name.to_lowercase()));
    match (&named[..], &others[..]) {
        ([(_, url)], _) | ([], [(_, url)]) => Ok(url.trim().to_owned()),
        ([], []) => Err("has no field with a URL"),
        _ => Err("has several URLs; give each a line"),
    }
}

/// How many of these lines belong to the first row. A quoted value of CSV may span several. A quote that is not closed as CSV
/// does it spoils no other line.
pub(super) fn lines_of_row(lines: &[&str]) -> usize {
    let is_odd = |line: &&str| line.matches('"').count() % 2 == 1;
    let is_edge = |letter: Option<char>| letter.is_none_or(|letter| SEPARATORS.contains(&letter));
    let opens = |line: &str| line.replace("\"\"", "").rsplit_once('"').is_some_and(|it| is_edge(it.0.chars().last()));
    let closes = |line: &str| line.replace("\"\"", "").split_once('"').is_some_and(|it| is_edge(it.1.chars().next()));
    let [first, rest @ ..] = lines else { return 0 };
    if !is_odd(first) || first.starts_with(['#', '{']) || first.contains('\t') || !opens(first) {
        return 1;
    }
    rest.iter().take(ROW_LINES_MAX).position(is_odd).filter(|&at| closes(rest[at])).map_or(1, |at| at + 2)
}

/// The separator of a row that cannot be a single URL.
fn evident_separator(row: &str) -> Option<char> {
    if row.contains('\t') {
        return Some('\t');
    }
    SEPARATORS.into_iter().find(|&separator| match row.split_once(separator) {
        Some((url, rest)) if is_url(url) && !url.starts_with(['"', '\'']) => {
            is_of_data(url) && (rest.contains([' ', '"']) || is_url(rest))
        }
        Some((first, _)) => !first.starts_with('\'') && cells(row, Some(separator)).iter().any(|cell| is_url(cell)),
        None => false,
    })
}

/// Splits a row, and removes the quotes of CSV. It has at least one cell.
fn cells(row: &str, separator: Option<char>) -> Vec<String> {
    let (mut cells, mut cell, mut is_quoted, mut letters) = (Vec::new(), String::new(), false, row.chars().peekable());
    // Programs write TSV without quoting, so a caption may have a single quotation mark.
    let has_quoting = separator.is_some_and(|separator| separator != '\t');
    while let Some(letter) = letters.next() {
        match letter {
            '"' if is_quoted && letters.next_if_eq(&'"').is_some() => cell.push('"'),
            '"' if is_quoted || (has_quoting && cell.trim().is_empty()) => is_quoted = !is_quoted,
            _ if Some(letter) == separator && !is_quoted => cells.push(std::mem::take(&mut cell)),
            _ => cell.push(letter),
        }
    }
    cells.push(cell);
    cells
}

fn unquoted(text: &str) -> &str {
    let text = text.trim();
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}

fn is_url(text: &str) -> bool {
    let scheme = text.trim_start().trim_start_matches(['"', '\'']).split_once("://").map(|(scheme, _)| scheme);
    scheme.is_some_and(|scheme| scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https"))
}

fn is_of_data(url: &str) -> bool {
    NamedFormat::of(url) >= NamedFormat::Data
}

/// Whether the name of a column is like `url`, `image_url` or `OriginalURL`.
fn names_url(name: &str) -> bool {
    let name = unquoted(name);
    !name.contains(' ') && ["url", "urls", "uri", "link"].iter().any(|end| name.ends_with(end))
}
