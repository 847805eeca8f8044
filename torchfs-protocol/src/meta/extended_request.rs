//! [`ExtendedRequest`]: the encoding of a command's operations that has room for every [`ExtendedOp`].

use super::extended_op::ExtendedOp;
use super::nested_batch::{NestedBatch, NestedContent};
use super::op::MetaOp;
use super::request::MetaRequest;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;

/// A [`MetaRequest`], or a reference to one, in the encoding of the extended service.
#[derive(Debug)]
pub(crate) struct ExtendedRequest<R = MetaRequest>(pub(crate) R);

#[derive(Serialize, Deserialize)]
enum RequestEncoding<Op> {
    Single(Op),
    Batch(Vec<Op>),
}

#[derive(Serialize, Deserialize)]
enum OpEncoding<Base, Extended> {
    Base(Base),
    Extended(Extended),
}

impl<R: Borrow<MetaRequest>> Serialize for ExtendedRequest<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fn encoding(op: &MetaOp) -> OpEncoding<&MetaOp, &ExtendedOp> {
            op.extended().map_or(OpEncoding::Base(op), OpEncoding::Extended)
        }
        match self.0.borrow() {
            MetaRequest::Single(op) => RequestEncoding::Single(encoding(op)).serialize(serializer),
            MetaRequest::Batch(ops) => RequestEncoding::Batch(ops.iter().map(encoding).collect()).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for ExtendedRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(ExtendedRequest(match RequestEncoding::deserialize(deserializer)? {
            RequestEncoding::Single(DecodedOp(op)) => MetaRequest::Single(op),
            RequestEncoding::Batch(ops) => MetaRequest::Batch(ops.into_iter().map(|DecodedOp(op)| op).collect()),
        }))
    }
}

struct DecodedOp(MetaOp);

impl<'de> Deserialize<'de> for DecodedOp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match OpEncoding::<MetaOp, ExtendedOp>::deserialize(deserializer)? {
            // Its log entry would announce operations that do not follow, and no node could decode it.
            OpEncoding::Base(MetaOp::NestedBatch(NestedBatch(NestedContent::Batch(1..)))) => {
                Err(D::Error::custom("a batch in place of an operation"))
            }
            OpEncoding::Base(op) => Ok(DecodedOp(op)),
            OpEncoding::Extended(op) => Ok(DecodedOp(op.into())),
        }
    }
}
