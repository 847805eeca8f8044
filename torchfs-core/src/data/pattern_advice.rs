//! The pattern that an error suggests: it matches exactly the wanted files. Python has the same rule in `pattern_advice.py`.

use super::record_files::RecordFile;
use super::splits::{Split, common_start, extension, mixed_splits, relative_names, split_words, training_files};
use super::trees::{ALL_FILES, ROWS_AT_A_TIME, open_tree};
use crate::client::Client;
use crate::error::Result;
use crate::namespace::NamePattern;
use crate::remote_path::RemotePath;
use std::collections::BTreeSet;

/// How to name the sorted `files` of the directory `root`, without held-out ones.
pub(super) async fn choice_advice(client: &Client, root: &RemotePath, files: &[RecordFile]) -> Result<String> {
    let mut wanted = relative_names(root, files);
    if mixed_splits(root, &wanted).is_some() {
        wanted = training_files(&wanted);
    }
    let mut patterns = Vec::from_iter(candidates(&wanted).iter().map(|text| PathPattern::parse(text)));
    patterns.retain(|pattern| wanted.iter().all(|name| pattern.matches(name.as_bytes())));

    let wanted: BTreeSet<&[u8]> = wanted.iter().map(String::as_bytes).collect();
    let tree = open_tree(client, root.clone(), ALL_FILES, |_| false).await?;
    let mut rows = 0..tree.used.end as u32;
    while !rows.is_empty() && !patterns.is_empty() {
        for row in tree.rows.describe(client, &Vec::from_iter(rows.by_ref().take(ROWS_AT_A_TIME))).await? {
            patterns.retain(|pattern| wanted.contains(&row.name[..]) || !pattern.matches(&row.name));
        }
        torchfs_protocol::blocking::yield_now().await;
    }
    Ok(match patterns.first() {
        Some(pattern) => format!("a list in braces, or with a pattern such as {}", root.join(pattern.text.as_bytes())),
        None => "a list in braces".to_owned(),
    })
}

fn candidates(wanted: &[String]) -> Vec<String> {
    let (Some(first), Some(last)) = (wanted.first(), wanted.last()) else { return Vec::new() };
    let has_one_extension = wanted.iter().all(|name| name.ends_with(extension(first)));
    let ending = if has_one_extension { without_syntax(extension(first)) } else { String::new() };
    let mut found = vec![format!("**/*{ending}")];

    if let Some((word, Split::Train)) = split_words(first).last() {
        let start = match first[..word.start].chars().next_back() {
            None | Some('/') => String::new(),
            Some(before @ ('-' | '_' | '.' | '=')) => format!("*{before}"),
            Some(_) => "*".to_owned(),
        };
        let below = if first[word.end..].contains('/') { "/**/*" } else { "" };
        found.push(format!("**/{start}{}*{below}{ending}", &first[word]));
    }
    found.push(with_any_numbers(&without_syntax(first)));
    found.push(format!("{}*{ending}", without_syntax(common_start(first, last))));
    found
}

fn with_any_numbers(text: &str) -> String {
    let mut pattern = String::new();
    for letter in text.chars() {
        match letter {
            '0'..='9' if pattern.ends_with("[0-9]*") => {}
            '0'..='9' => pattern.push_str("[0-9]*"),
            _ => pattern.push(letter),
        }
    }
    pattern
}

fn without_syntax(text: &str) -> String {
    text.replace(['*', '[', '{', '\\'], "?")
}

/// It matches relative paths that are already known.
struct PathPattern {
    text: String,
    /// `None` for `**`.
    parts: Vec<Option<NamePattern>>,
}

impl PathPattern {
    fn parse(text: &str) -> PathPattern {
        let parts = text.split('/').map(|part| (part != "**").then(|| NamePattern::parse(part.as_bytes())));
        PathPattern { text: text.to_owned(), parts: parts.collect() }
    }

    fn matches(&self, path: &[u8]) -> bool {
        parts_match(&self.parts, &Vec::from_iter(path.split(|&byte| byte == b'/')))
    }
}

fn parts_match(parts: &[Option<NamePattern>], names: &[&[u8]]) -> bool {
    match (parts, names) {
        ([Some(part), later @ ..], [name, below @ ..]) => part.matches(name) && parts_match(later, below),
        ([None, later @ ..], [name, below @ ..]) => {
            parts_match(later, names) || (!name.starts_with(b".") && parts_match(parts, below))
        }
        _ => parts.is_empty() && names.is_empty(),
    }
}
