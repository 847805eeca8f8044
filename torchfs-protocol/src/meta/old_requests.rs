//! Decodes the form of a request that release 0.7 and earlier ones write into the log. Nothing encodes it.
//!
//! It is one [`MetaOp`]. The variant number of [`MetaOp::Feature`] stands for a batch instead, and a batch of 2^64 - 1
//! operations for one [`DeferredOp`]. A batch in a batch is dropped without recursion, whatever its depth.

use super::appended::Appended;
use super::deferred_op::DeferredOp;
use super::op::MetaOp;
use super::request::MetaRequest;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;

/// The variant number of a batch.
pub(super) const BATCH_VARIANT: u32 = 10;

/// In place of the number of operations in a batch, this announces a [`DeferredOp`].
const DEFERRED_MARK: u64 = u64::MAX;

/// A whole request.
pub(super) struct OldRequest(pub MetaRequest);

impl<'de> Deserialize<'de> for OldRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(OldRequest(match Appended::<MetaOp, OldBatch, BATCH_VARIANT>::deserialize(deserializer)? {
            Appended::Base(op) => MetaRequest::Single(op),
            Appended::New(OldBatch(request)) => request,
        }))
    }
}

/// What follows the variant number of a batch.
struct OldBatch(MetaRequest);

impl<'de> Deserialize<'de> for OldBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A sequence is its length followed by its items. Read as a tuple, it ends where the visitor stops.
        deserializer.deserialize_tuple(usize::MAX, OldBatchVisitor)
    }
}

struct OldBatchVisitor;

impl<'de> Visitor<'de> for OldBatchVisitor {
    type Value = OldBatch;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a batch of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<OldBatch, A::Error> {
        let count: u64 = next(&mut items)?;
        if count == DEFERRED_MARK {
            return Ok(OldBatch(MetaRequest::Single(next::<DeferredOp, A>(&mut items)?.into())));
        }

        let mut ops = Vec::new();
        for _ in 0..count {
            ops.push(match next_item(&mut items)? {
                OldItem::Op(op) => op,
                OldItem::Batch(count) => skip_items(&mut items, count).map(|()| MetaOp::NestedBatch)?,
            });
        }
        Ok(OldBatch(MetaRequest::Batch(ops)))
    }
}

#[expect(clippy::large_enum_variant, reason = "nearly all items are operations")]
enum OldItem {
    Op(MetaOp),
    /// The number of items that follow.
    Batch(u64),
}

fn next_item<'de, A: SeqAccess<'de>>(items: &mut A) -> Result<OldItem, A::Error> {
    Ok(match next::<Appended<MetaOp, u64, BATCH_VARIANT>, A>(items)? {
        Appended::Base(op) => OldItem::Op(op),
        Appended::New(DEFERRED_MARK) => OldItem::Op(next::<DeferredOp, A>(items)?.into()),
        Appended::New(count) => OldItem::Batch(count),
    })
}

fn skip_items<'de, A: SeqAccess<'de>>(items: &mut A, mut count: u64) -> Result<(), A::Error> {
    while count > 0 {
        count -= 1;
        if let OldItem::Batch(nested) = next_item(items)? {
            count = count.saturating_add(nested);
        }
    }
    Ok(())
}

fn next<'de, T: Deserialize<'de>, A: SeqAccess<'de>>(items: &mut A) -> Result<T, A::Error> {
    items.next_element()?.ok_or_else(|| A::Error::custom("the batch is cut short"))
}
