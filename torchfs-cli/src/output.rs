//! Formatting for stdout: names, modes, sizes, times, tables and JSON. No logic of single commands.

pub mod json;
pub mod plot;

pub use torchfs_core::messages::{count_text, counted, duration_text, short_time_text, size_text, time_text};
pub use torchfs_protocol::text::{printable, shell_quoted_bytes as shell_quoted};

use comfy_table::{CellAlignment, Table, presets};
use std::io::{self, BufWriter, IsTerminal, StdoutLock, Write};
use torchfs_protocol::latency::LatencyStats;
use torchfs_protocol::meta::{FileKind, StripeCondition};

/// Buffered stdout.
pub fn stdout() -> BufWriter<StdoutLock<'static>> {
    BufWriter::with_capacity(64 * 1024, io::stdout().lock())
}

/// How file names are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameStyle {
    /// Unchanged, for pipes.
    Raw,
    /// Quoted for a shell where needed, for terminals.
    Quoted,
}

impl NameStyle {
    /// Quoted if stdout is a terminal.
    pub fn for_stdout() -> Self {
        if io::stdout().is_terminal() { NameStyle::Quoted } else { NameStyle::Raw }
    }

    /// The bytes to write for a name.
    pub fn bytes(self, name: &[u8]) -> Vec<u8> {
        match self {
            NameStyle::Raw => name.to_vec(),
            NameStyle::Quoted => shell_quoted(name).into_bytes(),
        }
    }
}

/// As [`printable`], for each line of a text.
pub fn printable_lines(text: &str) -> String {
    text.split('\n').map(|line| printable(line.as_bytes())).collect::<Vec<_>>().join("\n")
}

/// Removes the secrets of tokens from a message. A token may be given where a path or an address belongs.
pub fn without_tokens(message: &str) -> String {
    let is_part = |c: char| c.is_ascii_hexdigit() || c == '-';
    let mut hidden = String::new();
    for piece in message.split_inclusive(|c| !is_part(c)) {
        let (numbers, end) = piece.split_at(piece.find(|c| !is_part(c)).unwrap_or(piece.len()));
        let lengths: Vec<usize> = numbers.split('-').map(str::len).collect();
        // The end or the beginning of the token may be missing.
        if lengths.windows(3).any(|three| matches!(three, [8, 32, third] if *third > 0))
            || lengths.ends_with(&[32, 32]) && end == "@"
        {
            hidden +=
                &numbers.split('-').map(|part| if part.len() > 8 { "..." } else { part }).collect::<Vec<_>>().join("-");
            hidden += end;
        } else {
            hidden += piece;
        }
    }
    hidden
}

/// `drwxr-xr-x`, as ls(1) writes it.
pub fn mode_text(kind: FileKind, mode: u32) -> String {
    let letter = match kind {
        FileKind::File => '-',
        FileKind::Directory => 'd',
        FileKind::Symlink => 'l',
        FileKind::Fifo => 'p',
        FileKind::Socket => 's',
        FileKind::CharDevice => 'c',
        FileKind::BlockDevice => 'b',
    };
    let mut text = String::from(letter);
    for (shift, special, on, off) in [(6, 0o4000, 's', 'S'), (3, 0o2000, 's', 'S'), (0, 0o1000, 't', 'T')] {
        let bits = mode >> shift;
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (bits & 1 != 0, mode & special != 0) {
            (true, true) => on,
            (false, true) => off,
            (true, false) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// The type of an inode in one or two words.
pub fn kind_text(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "link",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "character device",
        FileKind::BlockDevice => "block device",
    }
}

/// The condition of a file that is not whole.
pub fn condition_word(condition: StripeCondition) -> &'static str {
    match condition {
        StripeCondition::Lost => "lost",
        StripeCondition::Unavailable => "unavailable",
        _ => "degraded",
    }
}

/// `532`, `1.3K`, `12M`: rounded up and without a space, as `ls -h` and `du -h` print sizes and `sort -h` reads them.
pub fn short_size_text(bytes: u64) -> String {
    let (mut unit, mut letters) = (1u64, ["K", "M", "G", "T", "P", "E"].into_iter());
    let mut letter = "";
    // The rounded value has at most three digits before the unit, or four below 1024.
    while bytes.div_ceil(unit) >= 1024
        && let Some(next) = letters.next()
    {
        (unit, letter) = (unit * 1024, next);
    }
    let tenths = (u128::from(bytes) * 10).div_ceil(u128::from(unit));
    match letter {
        "" => bytes.to_string(),
        _ if tenths < 100 => format!("{}.{}{letter}", tenths / 10, tenths % 10),
        _ => format!("{}{letter}", bytes.div_ceil(unit)),
    }
}

/// `250 us`, `1.2 ms`, `3.4 s`; `-` for zero.
pub fn micros_text(micros: u64) -> String {
    match micros {
        0 => "-".to_owned(),
        1..1000 => format!("{micros} us"),
        1000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}

/// Creates a table without borders. `alignments` has `<` (left) or `>` (right) for each column.
pub fn table(header: &[&str], alignments: &str) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(header);
    for (column, alignment) in alignments.chars().enumerate() {
        if let Some(column) = table.column_mut(column) {
            column.set_padding((0, 2));
            column.set_cell_alignment(if alignment == '>' { CellAlignment::Right } else { CellAlignment::Left });
        }
    }
    table
}

/// Breaks a text into lines of at most 100 columns, at spaces if it can. The further lines begin with `indent`.
pub fn wrapped(text: &str, indent: &str) -> String {
    let (mut lines, mut width) = (String::new(), 0);
    for word in text.split_inclusive(' ') {
        if width > indent.len() && width + word.trim_end().chars().count() > 100 {
            lines = format!("{}\n{indent}", lines.trim_end());
            width = indent.len();
        }
        for letter in word.chars() {
            if width >= 100 && letter != ' ' {
                (lines, width) = (format!("{lines}\n{indent}"), indent.len());
            }
            lines.push(letter);
            width += 1;
        }
    }
    lines
}

/// Writes a table without trailing spaces.
pub fn write_table(out: &mut impl Write, table: &Table) -> io::Result<()> {
    table.lines().try_for_each(|line| writeln!(out, "{}", line.trim_end()))
}

/// Prints a table on stdout.
pub fn print_table(table: &Table) -> io::Result<()> {
    let mut out = stdout();
    write_table(&mut out, table)?;
    out.flush()
}

/// Writes a table of named latencies. `head` is the title of the names.
pub fn write_latencies(out: &mut impl Write, head: &str, rows: &[(&str, LatencyStats)]) -> io::Result<()> {
    let mut latencies = table(&[head, "count", "failed", "median", "99 % within"], "<>>>>");
    for &(name, LatencyStats { requests, failures, p50_us, p99_us }) in rows {
        let (requests, failures) = (count_text(requests), count_text(failures));
        latencies.add_row([name.to_owned(), requests, failures, micros_text(p50_us), micros_text(p99_us)]);
    }
    write_table(out, &latencies)
}

/// What exists only at the origins of lazy imports. `None` if there is nothing.
pub fn origin_text(files: u64, bytes: u64) -> Option<String> {
    let text = || format!("{}, {}", counted(files, "file", "files"), size_text(bytes));
    let commands = "`torchfs fsck --read-data` checks them, and `torchfs import --fill DIR` stores them";
    (files > 0).then(|| format!("only at their origin: {}; {commands}", text()))
}

/// The space that removing all snapshots would free.
pub fn kept_by_snapshots_text(kept_bytes: u64) -> String {
    format!("space that only snapshots keep: {}, with parity", size_text(kept_bytes))
}

#[cfg(test)]
#[path = "output_test.rs"]
mod tests;
