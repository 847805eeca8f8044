//! [`PatternSet`]: many patterns for one name. It tries only those whose rarest literal text the name contains.

use super::pattern::NamePattern;
use rustc_hash::FxHashMap;
use std::collections::BTreeSet;

pub(super) struct PatternSet<'a> {
    /// Each with the number that the caller has given it. Parsed, they would take 32 times the memory.
    by_text: FxHashMap<Vec<u8>, Vec<(usize, &'a [u8])>>,
    text_lengths: BTreeSet<usize>,
    /// Each match begins with one of these. They are sorted, and none begins with another.
    pub prefixes: Vec<Vec<u8>>,
}

impl<'a> PatternSet<'a> {
    pub fn new(components: &[(usize, &'a [u8])]) -> Self {
        let mut counts = FxHashMap::<Vec<u8>, usize>::default();
        let mut prefixes = Vec::new();
        for (_, component) in components {
            let pattern = NamePattern::parse(component);
            pattern.literal_runs().for_each(|run| *counts.entry(run).or_default() += 1);
            prefixes.push(pattern.prefix());
        }
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));

        let mut by_text = FxHashMap::<_, Vec<_>>::default();
        for &(number, component) in components {
            let rarest = NamePattern::parse(component).literal_runs().min_by_key(|run| counts[run]);
            by_text.entry(rarest.unwrap_or_default()).or_default().push((number, component));
        }
        PatternSet { text_lengths: by_text.keys().map(Vec::len).collect(), by_text, prefixes }
    }

    /// The patterns that match a name, with their numbers.
    pub fn matching(&self, name: &[u8]) -> Vec<(usize, NamePattern)> {
        let mut candidates = Vec::new();
        for &length in self.text_lengths.range(..=name.len()) {
            let last_start = if length == 0 { 0 } else { name.len() - length };
            for start in 0..=last_start {
                candidates.extend(self.by_text.get(&name[start..start + length]).into_iter().flatten().copied());
            }
        }
        candidates.sort_unstable();
        candidates.dedup();
        let parsed = candidates.into_iter().map(|(number, component)| (number, NamePattern::parse(component)));
        parsed.filter(|(_, pattern)| pattern.matches(name)).collect()
    }
}
