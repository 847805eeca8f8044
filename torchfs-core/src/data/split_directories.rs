//! Refuses a dataset of files with the directories of several splits. Python has the same rule in `split_directories.py`.

use super::invalid;
use super::sample_set::SampleTable;
use super::splits::{Split, common_directory, further_words, last_split};
use crate::client::Client;
use crate::error::Result;
use crate::remote_path::RemotePath;
use std::collections::{BTreeMap, BTreeSet};

/// The search in a directory ends when it has found more entries.
const ENTRIES_MAX: usize = 32;
/// It enters the subdirectories of the top if there are no more.
const ENTERED_MAX: usize = 8;
/// Each request divides the unknown rows into so many parts.
const PARTS: u32 = 8;

/// From so many directories without the word of a split on, all are classes.
const CLASSES_MIN: usize = 16;
/// The same for `train` and `test` alone, which are also ordinary nouns.
const CLASSES_BESIDE_NOUNS_MIN: usize = 3;

/// The names in each directory. Those of directories end with a slash.
type EntriesByParent = BTreeMap<String, BTreeSet<String>>;

pub(super) async fn refuse_split_directories(client: &Client, root: &RemotePath, table: &SampleTable) -> Result<()> {
    for (parent, entries) in upper_entries(client, table).await? {
        if let Some((held_out, training)) = split_pair(&directories(&entries)) {
            return Err(invalid(format!(
                "{root} has several splits, such as {parent}{held_out} beside {parent}{training}: join those that you \
                 want with SampleSet::concat, or name the directory of one, such as {}",
                root.join(format!("{parent}{training}").as_bytes())
            )));
        }
    }
    Ok(())
}

/// The further words are equal for `train-clean-100` and `dev-clean`, and differ for `train station` and `test tube`.
fn split_pair<'a>(names: &[&'a str]) -> Option<(&'a str, &'a str)> {
    let named = Vec::from_iter(names.iter().filter_map(|&name| Some((name, last_split(name)?))));
    let are_nouns = named.iter().all(|(name, _)| matches!(&*name.to_ascii_lowercase(), "train" | "test"));
    let classes_min = if are_nouns { CLASSES_BESIDE_NOUNS_MIN } else { CLASSES_MIN };
    if names.len() - named.len() >= classes_min {
        return None;
    }

    let (training, held_out): (Vec<_>, Vec<_>) = named.into_iter().partition(|(_, split)| *split == Split::Train);
    held_out.into_iter().find_map(|(name, _)| {
        let (other, _) = training.iter().find(|(other, _)| further_words(other) == further_words(name))?;
        Some((name, *other))
    })
}

/// Those of the lowest directory that has all files, and of its subdirectories.
///
/// The files are sorted, so it searches between the known ones. That takes a few requests to an index, and no listing.
async fn upper_entries(client: &Client, table: &SampleTable) -> Result<EntriesByParent> {
    let mut rows = vec![0, table.used.end as u32 - 1];
    let mut paths = BTreeMap::new();
    let mut entries = EntriesByParent::new();
    while !rows.is_empty() {
        let described = table.rows.describe(client, &rows).await?;
        paths
            .extend(rows.iter().zip(described).map(|(&row, it)| (row, String::from_utf8_lossy(&it.name).into_owned())));
        let known = Vec::from_iter(paths.iter().map(|(&row, path)| (row, path.as_str())));
        entries = entries_of(&Vec::from_iter(paths.values().map(String::as_str)));

        rows.clear();
        for (&(start, one), &(end, other)) in known.iter().zip(&known[1..]) {
            if entries.get(common_directory(one, other)).is_some_and(|found| found.len() <= ENTRIES_MAX) {
                rows.extend((start..end).step_by((end - start).div_ceil(PARTS) as usize).skip(1));
            }
        }
    }
    Ok(entries)
}

/// What some sorted paths show of the upper two levels.
fn entries_of(paths: &[&str]) -> EntriesByParent {
    let top = common_directory(paths[0], paths[paths.len() - 1]);
    let mut entries = EntriesByParent::new();
    for path in paths {
        let mut parent = top.to_owned();
        for name in path[top.len()..].split_inclusive('/').take(2) {
            entries.entry(parent.clone()).or_default().insert(name.to_owned());
            parent.push_str(name);
        }
    }
    if directories(&entries[top]).len() > ENTERED_MAX {
        entries.retain(|parent, _| parent == top);
    }
    entries
}

fn directories(entries: &BTreeSet<String>) -> Vec<&str> {
    let mut names = Vec::from_iter(entries.iter().filter_map(|entry| entry.strip_suffix('/')));
    names.sort_unstable();
    names
}
