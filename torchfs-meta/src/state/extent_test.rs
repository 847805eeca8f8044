//! Changes of fragmented files, compared with a map of single bytes.

use super::*;
use crate::kv::memory::MemoryKv;
use crate::kv::{Durability, Kv};
use crate::state::format;
use proptest::collection::vec;
use proptest::prelude::*;
use torchfs_protocol::meta::SetTime;

const INO: InodeId = InodeId(7);

/// The location of each byte of a file: stripe and offset in it.
type ByteMap = BTreeMap<u64, (StripeId, u32)>;

fn at_level(level: u32) -> MemoryKv {
    let kv = MemoryKv::new();
    write(&kv, |tx| format::set(tx, level, "test"));
    kv
}

fn write<T>(kv: &MemoryKv, change: impl FnOnce(&mut Tx<'_>) -> TxResult<T>) -> T {
    let mut tx = Tx::new(kv);
    let done = change(&mut tx).expect("changes");
    let batch = tx.into_batch();
    kv.write(batch, Durability::Process).expect("writes");
    done
}

fn change(keep_bytes: Option<u64>, holes: Vec<(u64, u64)>, extents: Vec<Extent>) -> ContentChange {
    ContentChange { keep_bytes, extents, holes, stripes: Vec::new(), size_min: 0, mtime: SetTime::Now }
}

/// Extents in file order, with gaps between them.
fn extents(max: usize) -> impl Strategy<Value = Vec<Extent>> {
    vec((0u64..12, 1u32..9, 1u64..6, 0u32..50), 0..max).prop_map(|extents| {
        let mut end = 0;
        let place = |(gap, len, stripe, stripe_offset): (u64, u32, u64, u32)| {
            let offset = end + gap;
            end = offset + u64::from(len);
            Extent { offset, len, stripe: StripeId(stripe), stripe_offset }
        };
        extents.into_iter().map(place).collect()
    })
}

fn changes() -> impl Strategy<Value = ContentChange> {
    let keep_bytes = proptest::option::weighted(0.1, 0u64..600);
    (keep_bytes, vec((0u64..600, 0u64..40), 0..4), 0u64..500, extents(5)).prop_map(
        |(keep, holes, from, mut extents)| {
            extents.iter_mut().for_each(|extent| extent.offset += from);
            change(keep, holes, extents)
        },
    )
}

fn apply_to(bytes: &mut ByteMap, change: &ContentChange) {
    bytes.retain(|&at, _| {
        change.keep_bytes.is_none_or(|keep| at < keep)
            && !change.holes.iter().any(|&(offset, len)| (offset..offset + len).contains(&at))
    });
    bytes.extend(bytes_of(&change.extents));
}

fn bytes_of(extents: &[Extent]) -> ByteMap {
    let each = |extent: &Extent| {
        let Extent { offset, len, stripe, stripe_offset } = *extent;
        (0..len).map(move |at| (offset + u64::from(at), (stripe, stripe_offset + at)))
    };
    extents.iter().flat_map(each).collect()
}

fn live_bytes(bytes: &ByteMap) -> LiveChange {
    let mut live = LiveChange::new();
    bytes.values().for_each(|(stripe, _)| *live.entry(*stripe).or_default() += 1);
    live
}

fn chunks(kv: &MemoryKv) -> Vec<Vec<Extent>> {
    load(&Tx::new(kv), INO, 0..u64::MAX).expect("reads").into_iter().map(|(_, chunk)| chunk).collect()
}

proptest! {
    #[test]
    fn a_fragmented_file_holds_what_was_written_last(
        level in 1u32..3,
        before in extents(60),
        chunk_extents in 1usize..9,
        changes in vec(changes(), 1..12),
    ) {
        let kv = at_level(level);
        write(&kv, |tx| put(tx, INO, before.chunks(chunk_extents)));
        let mut model = bytes_of(&before);
        let mut live = live_bytes(&model);
        for change in &changes {
            let rewritten = write(&kv, |tx| rewrite(tx, INO, change));
            apply_to(&mut model, change);
            prop_assert!(rewritten.detached.is_empty());
            rewritten.live.iter().for_each(|(stripe, bytes)| *live.entry(*stripe).or_default() += bytes);
            live.retain(|_, bytes| *bytes != 0);
            prop_assert_eq!(&live, &live_bytes(&model));
            let chunks = chunks(&kv);
            prop_assert!(chunks.iter().flatten().is_sorted_by(|one, next| one.end() <= next.offset), "{:?}", chunks);
            prop_assert_eq!(&bytes_of(&chunks.concat()), &model);
        }
    }
}

/// A file whose extents are not contiguous in their stripes.
fn fragments(count: u64) -> Vec<Extent> {
    (0..count).map(|at| Extent { offset: at * 2, len: 1, stripe: StripeId(1), stripe_offset: 0 }).collect()
}

/// Regression: one commit of the header page and the last page of a database took 0.3 s. A batch of 100 of them blocked
/// all metadata for 16 s.
#[test]
fn a_commit_at_both_ends_of_a_fragmented_file_rewrites_two_chunks() {
    let extents = fragments(20 * CHUNK_EXTENTS as u64);
    let both_ends = change(None, vec![(0, 1), (extents.last().expect("many").offset, 1)], Vec::new());
    let records_written = |level| {
        let kv = at_level(level);
        write(&kv, |tx| put(tx, INO, extents.chunks(CHUNK_EXTENTS)));
        let mut tx = Tx::new(&kv);
        rewrite(&mut tx, INO, &both_ends).expect("changes");
        tx.into_batch().changes.len()
    };
    assert!(records_written(2) <= 4, "{}", records_written(2));
    // Nodes of d9b5c61 write the same records, and the state must not differ.
    assert!(records_written(1) >= 20, "{}", records_written(1));
}

#[test]
fn a_batch_of_changes_reads_a_bounded_number_of_extents() {
    let kv = at_level(2);
    let extents = fragments(4000);
    write(&kv, |tx| put(tx, INO, extents.chunks(1)));
    let everywhere = change(None, extents.iter().map(|extent| (extent.offset + 1, 1)).collect(), Vec::new());
    let mut tx = Tx::new(&kv);
    let first_refused = (0..100).find(|_| rewrite(&mut tx, INO, &everywhere).is_err());
    assert!(first_refused.is_some_and(|at| at > 0), "{first_refused:?}");
}
