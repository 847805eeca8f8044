//! The encoding of a [`MetaRequest`]. Each operation has a tag that says whether it is a [`FeatureOp`].
//!
//! A message has it as [`TaggedRequest`]. A log entry has the variant number 64 before it, which tells it from the
//! [older form](super::old_requests).

use super::appended::Appended;
use super::feature_op::FeatureOp;
use super::old_requests::{BATCH_VARIANT, OldRequest};
use super::op::MetaOp;
use super::request::MetaRequest;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Borrow;

impl Serialize for MetaRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Appended::<(), _>::New(TaggedRequest(self)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for MetaRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Appended::<OldRequest, TaggedRequest>::deserialize(deserializer)? {
            Appended::Base(OldRequest(request)) | Appended::New(TaggedRequest(request)) => Ok(request),
        }
    }
}

/// A [`MetaRequest`], or a reference to one, without a variant number before it.
#[derive(Debug)]
pub(crate) struct TaggedRequest<R = MetaRequest>(pub(crate) R);

#[derive(Serialize, Deserialize)]
enum RequestEncoding<Op> {
    Single(Op),
    Batch(Vec<Op>),
}

#[derive(Serialize, Deserialize)]
enum OpEncoding<Plain, Feature> {
    Plain(Plain),
    Feature(Feature),
}

impl<R: Borrow<MetaRequest>> Serialize for TaggedRequest<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        fn encoding(op: &MetaOp) -> OpEncoding<&MetaOp, &FeatureOp> {
            op.feature().map_or(OpEncoding::Plain(op), OpEncoding::Feature)
        }
        match self.0.borrow() {
            MetaRequest::Single(op) => RequestEncoding::Single(encoding(op)).serialize(serializer),
            MetaRequest::Batch(ops) => RequestEncoding::Batch(ops.iter().map(encoding).collect()).serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for TaggedRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(TaggedRequest(match RequestEncoding::deserialize(deserializer)? {
            RequestEncoding::Single(DecodedOp(op)) => MetaRequest::Single(op),
            RequestEncoding::Batch(ops) => MetaRequest::Batch(ops.into_iter().map(|DecodedOp(op)| op).collect()),
        }))
    }
}

struct DecodedOp(MetaOp);

impl<'de> Deserialize<'de> for DecodedOp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match OpEncoding::<Appended<MetaOp, u64, BATCH_VARIANT>, FeatureOp>::deserialize(deserializer)? {
            OpEncoding::Plain(Appended::Base(op)) => Ok(DecodedOp(op)),
            OpEncoding::Feature(op) => Ok(DecodedOp(op.into())),
            // A log of 0.7 may have an empty batch here.
            OpEncoding::Plain(Appended::New(0)) => Ok(DecodedOp(MetaOp::NestedBatch)),
            OpEncoding::Plain(Appended::New(_)) => Err(D::Error::custom("a batch in place of an operation")),
        }
    }
}

#[cfg(test)]
#[path = "encoding_test.rs"]
mod encoding_test;
