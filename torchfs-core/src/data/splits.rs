//! Finds held-out splits among the files of records, by their names. Python has the same rule in `splits.py`.

use super::record_files::RecordFile;
use crate::remote_path::RemotePath;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Split {
    Train,
    Validation,
    Test,
}

/// A held-out file, and one of another split. `names` are the sorted files that the directory `root` stands for.
pub(super) fn mixed_splits<'a>(root: &RemotePath, names: &'a [String]) -> Option<(&'a str, &'a str)> {
    let top = top_length(names);
    let pair = with_two_words(names).or_else(|| with_two_last_words(names, top));
    if pair.is_some() || root.file_name().is_some_and(|name| is_one_split(&name.to_string_lossy())) {
        return pair;
    }
    beside_unnamed(names).or_else(|| with_added_word(names, top))
}

/// Of the sorted files of several splits. Empty if a name leaves a doubt, like `test/train.json` or `trainval.json`.
pub(super) fn training_files(names: &[String]) -> Vec<String> {
    let top = top_length(names);
    let mut training = Vec::new();
    let mut held_out = Vec::new();
    let mut unnamed = Vec::new();
    for name in names {
        let is_training = split_words(&name[top..]).any(|(_, split)| split == Split::Train);
        match (is_training, has_held_out_word(&name[top..])) {
            (true, true) => return Vec::new(),
            (true, false) => training.push(name.clone()),
            (false, true) => held_out.push(name),
            (false, false) => unnamed.push(name.clone()),
        }
    }
    if !training.is_empty() {
        return if unnamed.is_empty() { training } else { Vec::new() };
    }

    // Beside `books.jsonl`, `python-dev.jsonl` may be a topic.
    let known: BTreeSet<String> = unnamed.iter().flat_map(|name| further_words(name)).collect();
    let is_clear = held_out.iter().flat_map(|name| further_words(name)).all(|word| known.contains(&word));
    if is_clear { unnamed } else { Vec::new() }
}

pub(super) fn relative_names(root: &RemotePath, files: &[RecordFile]) -> Vec<String> {
    let start = root.join(b"").bytes().len();
    files.iter().map(|file| String::from_utf8_lossy(&file.path.bytes()[start..]).into_owned()).collect()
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

/// Like `alpaca_test.jsonl` beside `chat_train.jsonl`.
fn with_two_last_words(names: &[String], top: usize) -> Option<(&str, &str)> {
    let held_out = names.iter().find(|name| last_split(&name[top..]).is_some_and(|split| split != Split::Train))?;
    let training = names.iter().find(|name| last_split(&name[top..]) == Some(Split::Train))?;
    Some((held_out, training))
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

/// Like `val_shard_0.jsonl` beside `shard_7.jsonl`.
fn with_added_word(names: &[String], top: usize) -> Option<(&str, &str)> {
    let held_out = names.iter().filter(|name| has_held_out_word(&name[top..]));
    let by_words: BTreeMap<_, _> = held_out.map(|name| (further_words(name), name.as_str())).collect();
    let mut unnamed = names.iter().filter(|name| last_split(&name[top..]).is_none());
    unnamed.find_map(|name| Some((*by_words.get(&further_words(name))?, name.as_str())))
}

/// That of the directory that has all these sorted paths.
fn top_length(names: &[String]) -> usize {
    names.first().zip(names.last()).map_or(0, |(first, last)| common_directory(first, last).len())
}

/// With its final slash.
pub(super) fn common_directory<'a>(one: &'a str, other: &str) -> &'a str {
    &one[..common_start(one, other).rfind('/').map_or(0, |at| at + 1)]
}

pub(super) fn common_start<'a>(one: &'a str, other: &str) -> &'a str {
    let equal = one.chars().zip(other.chars()).take_while(|(own, its)| own == its);
    &one[..equal.map(|(letter, _)| letter.len_utf8()).sum::<usize>()]
}

/// With its dot. Empty if the name of the file has none.
pub(super) fn extension(path: &str) -> &str {
    path.rfind(['.', '/']).map(|at| &path[at..]).filter(|end| end.starts_with('.')).unwrap_or_default()
}

fn is_one_split(directory: &str) -> bool {
    let name = directory.split('@').next().unwrap_or_default();
    split_words(name).next().is_some_and(|(word, _)| word.start == 0 && ends_its_name(name, &word))
}

/// Whether only numbers and extensions follow a word in its name.
fn ends_its_name(path: &str, word: &Range<usize>) -> bool {
    let rest = path[word.end..].split(['.', '/']).next().unwrap_or_default();
    further_words(rest).is_empty() && last_split(rest).is_none()
}

/// Those that are neither a split nor a part of a number such as `0-of-8-c7f3`, in lower case.
pub(super) fn further_words(path: &str) -> Vec<String> {
    let is_number =
        |run: &str| run.bytes().all(|it| it.is_ascii_hexdigit()) && run.bytes().any(|it| it.is_ascii_digit());
    let runs = path.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|run| !is_number(run));
    let all = runs.flat_map(|run| words(run).map(move |word| run[word].to_ascii_lowercase()));
    all.filter(|word| word != "of" && last_split(word).is_none()).collect()
}

pub(super) fn last_split(path: &str) -> Option<Split> {
    split_words(path).last().map(|(_, split)| split)
}

fn has_held_out_word(path: &str) -> bool {
    split_words(path).any(|(_, split)| split != Split::Train)
}

pub(super) fn split_words(path: &str) -> impl Iterator<Item = (Range<usize>, Split)> {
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
