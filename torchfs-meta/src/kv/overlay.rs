//! Scans of a store with changes that are not written yet.

use super::KvRead;
use torchfs_protocol::Result;

/// As [`KvRead::visit`], as if `changes` were written. They must be in the range, in rising order. `None` deletes a key.
pub(crate) fn visit_changed<'a>(
    stored: &dyn KvRead,
    changes: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    (from, to): (&[u8], &[u8]),
    limit: usize,
    visit: &mut dyn FnMut(&[u8], &[u8]),
) -> Result<()> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return stored.visit(from, to, limit, visit);
    }
    let mut room = limit;
    // Returns the room that is left.
    let mut pass_on = |key: &[u8], value: Option<&[u8]>| {
        if let Some(value) = value.filter(|_| room > 0) {
            visit(key, value);
            room -= 1;
        }
        room
    };
    let (mut next, mut wanted) = (from.to_vec(), limit);
    while wanted > 0 {
        let (from, page, mut count) = (next.clone(), wanted, 0);
        stored.visit(&from, to, page, &mut |key, value| {
            while let Some((earlier, value)) = changes.next_if(|(changed, _)| *changed < key) {
                pass_on(earlier, value);
            }
            wanted = pass_on(key, changes.next_if(|(changed, _)| *changed == key).map_or(Some(value), |(_, new)| new));
            count += 1;
            if count == page {
                next = [key, &[0]].concat();
            }
        })?;
        // A full page does not show what is stored after its last entry.
        if count < page {
            break;
        }
    }
    while let Some((key, value)) = changes.next().filter(|_| wanted > 0) {
        wanted = pass_on(key, value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::memory::MemoryKv;
    use crate::kv::{Durability, Kv, WriteBatch};

    #[test]
    fn every_mix_of_stored_and_changed_keys_is_visited_as_if_it_were_written() {
        // Each of four keys is stored or not, and is unchanged, set or deleted.
        for mix in 0..6_u32.pow(4) {
            let cases = || (0..4_u8).map(|key| (vec![key], mix / 6_u32.pow(key.into()) % 6));
            let (kv, mut found) = (MemoryKv::new(), Vec::new());
            let stored = cases().filter(|(_, case)| case % 2 == 1).map(|(key, _)| (key, Some(vec![1])));
            kv.write(WriteBatch { changes: stored.collect() }, Durability::Process).expect("writes");
            let changed = cases().filter(|(_, case)| *case > 1).map(|(key, case)| (key, (case > 3).then(|| vec![2])));
            let (changes, before): (Vec<_>, _) = (changed.collect(), kv.view().expect("view"));
            kv.write(WriteBatch { changes: changes.clone() }, Durability::Process).expect("writes");
            for limit in 0..6 {
                let changes = changes.iter().map(|(key, value)| (&key[..], value.as_deref()));
                let mut visit = |key: &[u8], value: &[u8]| found.push((key.to_vec(), value.to_vec()));
                visit_changed(&*before, changes, (&[0], &[9]), limit, &mut visit).expect("reads");
                assert_eq!(std::mem::take(&mut found), kv.scan(&[0], &[9], limit).expect("reads"), "mix {mix}");
            }
        }
    }
}
