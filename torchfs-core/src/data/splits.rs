//! Finds held-out splits beside other samples, by their names. Python has the same rule in `splits.py`.

use super::invalid;
use super::sample_set::SampleTable;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::remote_path::RemotePath;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A dataset of files looks at so many entries for each beginning of a name.
const ENTRIES_MAX: usize = 16;
const TRAINING_STARTS: [&str; 2] = ["train", "Train"];
const HELD_OUT_STARTS: [&str; 8] = ["val", "test", "dev", "eval", "Val", "Test", "Dev", "Eval"];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Split {
    Train,
    Validation,
    Test,
}

pub(super) struct MixedSplits {
    held_out: String,
    other: String,
    /// It matches one split, which is that for training if any file has this word.
    pub pattern: String,
}

impl MixedSplits {
    /// `paths` are the sorted files that the directory `root` stands for.
    pub fn find<'a>(root: &RemotePath, paths: impl Iterator<Item = &'a RemotePath>) -> Option<MixedSplits> {
        let start = root.join(b"").bytes().len();
        let names = Vec::from_iter(paths.map(|path| String::from_utf8_lossy(&path.bytes()[start..]).into_owned()));
        let is_one_split = root.file_name().is_some_and(|name| is_one_split(&name.to_string_lossy()));
        let (held_out, other) = with_two_words(&names).or_else(|| beside_unnamed(&names).filter(|_| !is_one_split))?;
        Some(MixedSplits { held_out: held_out.to_owned(), other: other.to_owned(), pattern: pattern(&names, other) })
    }

    pub fn error(&self, root: &RemotePath) -> Error {
        let MixedSplits { held_out, other, pattern } = self;
        invalid(format!(
            "{root} has several splits, such as {held_out} beside {other}: choose your files with a pattern such as {}",
            root.join(pattern.as_bytes())
        ))
    }
}

/// For a dataset of files, which are sorted. It looks at few of them, so one with an index needs no listing.
pub(super) async fn refuse_split_directories(client: &Client, root: &RemotePath, table: &SampleTable) -> Result<()> {
    let files = SortedFiles { client, table };
    let first = files.name(0).await?;
    let last = files.name(table.used.end - 1).await?;
    let common = first.iter().zip(&last).take_while(|(one, other)| one == other).count();
    let top = &first[..first[..common].iter().rposition(|&byte| byte == b'/').map_or(0, |at| at + 1)];
    let own_name = root.file_name().unwrap_or_default().to_string_lossy();
    if is_one_split(&own_name) || String::from_utf8_lossy(top).split('/').any(is_one_split) {
        return Ok(());
    }

    let mut training = BTreeMap::new();
    for word in TRAINING_STARTS.into_iter().chain(HELD_OUT_STARTS) {
        let is_held_out = HELD_OUT_STARTS.contains(&word);
        let start = [top, word.as_bytes()].concat();
        if (is_held_out && training.is_empty()) || first[..start.len().min(first.len())] > start[..] || start > last {
            continue;
        }
        for name in files.split_directories(top, &start).await? {
            // They are equal for `train-clean-100` and `dev-clean`, and differ for `train station` and `test tube`.
            let further_words = Vec::from_iter(words(&name).skip(1).map(|word| name[word].to_owned()));
            if !is_held_out {
                training.insert(further_words, name);
            } else if let Some(other) = training.get(&further_words) {
                return Err(invalid(format!(
                    "{root} has several splits, such as {name} beside {other}: join those that you want with \
                     SampleSet::concat, or name the directory of one, such as {}",
                    root.join(&[top, other.as_bytes()].concat())
                )));
            }
        }
    }
    Ok(())
}

struct SortedFiles<'a> {
    client: &'a Client,
    table: &'a SampleTable,
}

impl SortedFiles<'_> {
    /// The directories in `top` that begin with the word of a split, and whose paths begin with `start`.
    async fn split_directories(&self, top: &[u8], start: &[u8]) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let mut row = self.first_from(start).await?;
        for _ in 0..ENTRIES_MAX {
            let path = if row < self.table.used.end { self.name(row).await? } else { Vec::new() };
            if !path.starts_with(start) {
                break;
            }
            let Some(length) = path[top.len()..].iter().position(|&byte| byte == b'/') else {
                row += 1;
                continue;
            };
            let directory = &path[..top.len() + length];
            let name = String::from_utf8_lossy(&directory[top.len()..]).into_owned();
            if split_words(&name).next().is_some_and(|(word, _)| word.start == 0) {
                found.push(name);
            }
            // `0` follows the slash.
            row = self.first_from(&[directory, b"0"].concat()).await?;
        }
        Ok(found)
    }

    async fn first_from(&self, name: &[u8]) -> Result<usize> {
        let mut rows = 0..self.table.used.end;
        while !rows.is_empty() {
            let middle = rows.start.midpoint(rows.end);
            if self.name(middle).await?[..] < *name {
                rows.start = middle + 1;
            } else {
                rows.end = middle;
            }
        }
        Ok(rows.start)
    }

    async fn name(&self, row: usize) -> Result<Vec<u8>> {
        Ok(self.table.rows.describe(self.client, &[row as u32]).await?.remove(0).name)
    }
}

/// Paths that are equal up to the words of two splits, like `c4-train.0.json` and `c4-validation.0.json`.
fn with_two_words(names: &[String]) -> Option<(&str, &str)> {
    let mut first_by_start = BTreeMap::new();
    for name in names {
        for (word, split) in split_words(name) {
            let (first_split, first) = *first_by_start.entry(&name[..word.start]).or_insert((split, name));
            if first_split != split {
                return Some(if first_split == Split::Train { (name, first) } else { (first, name) });
            }
        }
    }
    None
}

/// Like `val.jsonl` beside any file, or `web_val.jsonl` beside `web.jsonl`. But `python-dev.jsonl` may be a topic.
fn beside_unnamed(names: &[String]) -> Option<(&str, &str)> {
    let mut examined = BTreeSet::new();
    for name in names {
        let Some((word, split)) = split_words(name).find(|(word, _)| ends_its_name(name, word)) else { continue };
        let stem = name[..word.start].trim_end_matches(['-', '_', '.', '=', ' ']);
        let stem = if stem.ends_with('/') { "" } else { stem };
        if split == Split::Train || !examined.insert((stem, split)) {
            continue;
        }
        let later = &names[names.partition_point(|other| other.as_str() < stem)..];
        let mut similar = later.iter().take_while(|other| other.starts_with(stem));
        if let Some(other) = similar.find(|other| split_words(other).all(|(_, its)| its != split)) {
            return Some((name, other));
        }
    }
    None
}

fn pattern(names: &[String], other: &str) -> String {
    for name in names {
        let Some((word, Split::Train)) = split_words(name).last() else { continue };
        let start = match name[..word.start].chars().next_back() {
            None | Some('/') => String::new(),
            Some(before @ ('-' | '_' | '.' | '=')) => format!("*{before}"),
            Some(_) => "*".to_owned(),
        };
        let below = if name[word.end..].contains('/') { "/**/*" } else { "" };
        return format!("**/{start}{}*{below}{}", &name[word], extension(name));
    }

    let mut pattern = String::new();
    for letter in other.chars() {
        match letter {
            '0'..='9' if pattern.ends_with("[0-9]*") => {}
            '0'..='9' => pattern.push_str("[0-9]*"),
            '*' | '[' | '{' | '\\' => pattern.push('?'),
            _ => pattern.push(letter),
        }
    }
    pattern
}

/// With its dot. Empty if the name of the file has none.
pub(super) fn extension(path: &str) -> &str {
    path.rfind(['.', '/']).map(|at| &path[at..]).filter(|end| end.starts_with('.')).unwrap_or_default()
}

fn is_one_split(directory: &str) -> bool {
    let name = directory.split('@').next().unwrap_or_default();
    split_words(name).next().is_some_and(|(word, _)| word.start == 0 && ends_its_name(name, &word))
}

/// Whether only numbers, `of` and extensions follow a word in its name.
fn ends_its_name(path: &str, word: &Range<usize>) -> bool {
    let rest = path[word.end..].split(['.', '/']).next().unwrap_or_default();
    words(rest).all(|word| rest[word].eq_ignore_ascii_case("of"))
}

fn split_words(path: &str) -> impl Iterator<Item = (Range<usize>, Split)> {
    words(path).filter_map(|word| match path[word.clone()].to_ascii_lowercase().as_str() {
        "train" | "training" => Some((word, Split::Train)),
        "validation" | "valid" | "val" | "dev" | "eval" => Some((word, Split::Validation)),
        "test" | "testing" => Some((word, Split::Test)),
        _ => None,
    })
}

/// The runs of ASCII letters.
pub(super) fn words(text: &str) -> impl Iterator<Item = Range<usize>> {
    let mut end = 0;
    text.as_bytes().chunk_by(|one, next| one.is_ascii_alphabetic() == next.is_ascii_alphabetic()).filter_map(
        move |run| {
            end += run.len();
            run[0].is_ascii_alphabetic().then(|| end - run.len()..end)
        },
    )
}
