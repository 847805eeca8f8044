//! [`ExtractionStep`]: members that can be created at the same time, with the result of creating them one by one.

use super::member::Member;
use std::collections::{HashMap, HashSet, VecDeque};

/// Consecutive members. Their directories are created first, then files and symbolic links, then hard links.
#[derive(Debug, Default)]
pub struct ExtractionStep {
    pub members: Vec<Member>,
    /// Members that were dropped, because a later one has their name.
    pub repeated: u64,
}

impl ExtractionStep {
    /// Takes members up to the first one that depends on the order within the step. Takes at least one.
    pub fn take(waiting: &mut VecDeque<Member>) -> Self {
        // The index of the last member with each name, for all that are no directories.
        let mut entries: HashMap<&[u8], usize> = HashMap::new();
        // The directories and the targets of hard links.
        let mut needed: HashSet<&[u8]> = HashSet::new();
        let mut is_repeated = Vec::new();
        for (index, member) in waiting.iter().enumerate() {
            let (path, target) = (&member.path[..], member.link_to.as_deref());
            // tar(1) stores a file that it is given twice as a link to itself.
            if target == Some(path) && entries.contains_key(path) {
                is_repeated.push(true);
                continue;
            }
            let is_link = |index: &usize| waiting[*index].link_to.is_some();
            if member.directories().any(|directory| entries.contains_key(directory))
                || (!member.is_directory() && needed.contains(path))
                || target.and_then(|target| entries.get(target)).is_some_and(is_link)
            {
                break;
            }
            needed.extend(member.directories().chain(target));
            is_repeated.push(false);
            if !member.is_directory()
                && let Some(earlier) = entries.insert(path, index)
            {
                is_repeated[earlier] = true;
            }
        }
        let mut step = ExtractionStep::default();
        for (member, is_repeated) in waiting.drain(..is_repeated.len()).zip(is_repeated) {
            match is_repeated {
                true => step.repeated += 1,
                false => step.members.push(member),
            }
        }
        step
    }
}
