//! Fixed bytes of requests in logs, and of stored outcomes. Commit d9b5c61 wrote those of the old form.

use super::*;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, InodeId, NodeUuid, RequestId, Version};
use crate::meta::{
    Attr, Command, DeferredOp, DelegationId, FileKind, InternalOp, MetaResponse, Name, OpReply, OriginRecord,
    StoredOutcome, Timestamp,
};
use crate::placement::FailureDomain;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Vec<u8> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).expect("ASCII"), 16).expect("hexadecimal");
    text.as_bytes().chunks(2).map(byte).collect()
}

#[track_caller]
fn is_decoded_from<T: DeserializeOwned + PartialEq + Debug>(value: &T, encoded: &str) {
    assert_eq!(&postcard::from_bytes::<T>(&from_hex(encoded)).expect("decodes"), value);
}

fn unlink(text: &str) -> MetaOp {
    MetaOp::Unlink { parent: InodeId::ROOT, name: Name::new(text).expect("a name") }
}

fn command(op: MetaRequest) -> Command {
    let request = RequestId { client: ClientId(0x1234_5678_9abc), sequence: 200 };
    Command { request, answered_below: 199, op }
}

fn attr() -> Attr {
    let time = Timestamp::default();
    Attr {
        ino: InodeId(300),
        kind: FileKind::File,
        mode: 0o644,
        nlink: 1,
        uid: 1000,
        gid: 100,
        size: 70_000,
        allocated: 70_000,
        atime: time,
        mtime: time,
        ctime: time,
        version: Version(1),
        rdev: 0,
        xattr_bytes: 0,
        profile: None,
    }
}

#[test]
fn commands_of_the_old_form_are_decoded() {
    is_decoded_from(&command(unlink("a").into()), "bcb5e2b3c5c604c801c70102010161");
    let (uuid, addr, domain) = (NodeUuid(7), "n:1".to_owned(), FailureDomain::default());
    let register = MetaOp::Register { uuid, addr, domain, capacity_bytes: 1 << 30 };
    is_decoded_from(&command(register.into()), "bcb5e2b3c5c604c801c7010c07036e3a31008080808004");
    let reserve = MetaOp::Internal(InternalOp::ReserveStripes { count: 5 });
    let batch = MetaRequest::Batch(vec![unlink("a"), MetaOp::ReportShards(vec![]), reserve]);
    is_decoded_from(&command(batch), "bcb5e2b3c5c604c801c7010a03020101610b000d0205");
}

/// In an old log, the operations around the nested batch have taken effect.
#[test]
fn a_batch_in_a_batch_is_dropped_and_the_rest_is_read() {
    let encoded = "bcb5e2b3c5c604c801c7010a03020101610a03020101620a01020101630a0002010164";
    let read: Command = postcard::from_bytes(&from_hex(encoded)).expect("decodes");
    let nested = MetaOp::NestedBatch;
    assert_eq!(read, command(MetaRequest::Batch(vec![unlink("a"), nested, unlink("d")])));
}

/// Regression: 2,500 levels overflowed the stack of every metadata node at every start.
#[test]
fn a_deeply_nested_batch_is_read_without_recursion() {
    const LEVELS: usize = 1_000_000;
    let mut encoded = [0x0a, 0x01].repeat(LEVELS);
    encoded.extend([0x0b, 0x00]);
    let read: MetaRequest = postcard::from_bytes(&encoded).expect("decodes");
    assert_eq!(read, MetaRequest::Batch(vec![MetaOp::NestedBatch]));
    // The encoded length may be anything.
    assert!(postcard::from_bytes::<MetaRequest>(&encoded[..encoded.len() - 2]).is_err());
    encoded.splice(2..4, [0x0a, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01]);
    assert!(postcard::from_bytes::<MetaRequest>(&encoded).is_err());
    let nested_answers = [0x02, 0x01, 0x00].repeat(LEVELS);
    assert!(postcard::from_bytes::<StoredOutcome>(&[&[0], &nested_answers[..]].concat()).is_err());
}

#[test]
fn a_deferred_operation_is_decoded_alone_and_in_a_batch() {
    let deferred = MetaOp::from(DeferredOp::CreateOrigin(OriginRecord::new("u", "o")));
    let encoded = "0affffffffffffffffff01000175016f";
    is_decoded_from(&MetaRequest::Single(deferred.clone()), encoded);
    is_decoded_from(&MetaRequest::Batch(vec![deferred, unlink("a")]), &format!("0a02{encoded}02010161"));
}

#[test]
fn each_request_is_logged_as_variant_64() {
    let deferred = MetaOp::from(DeferredOp::CreateOrigin(OriginRecord::new("u", "o")));
    for (request, encoded) in [
        (MetaRequest::Single(unlink("a")), "40000002010161"),
        (MetaRequest::Batch(vec![deferred, unlink("a")]), "4001020100000175016f0002010161"),
    ] {
        assert_eq!(hex(&postcard::to_vec(&request).expect("encodes")), encoded);
        is_decoded_from(&request, encoded);
    }
    assert!(postcard::from_bytes::<MetaRequest>(&from_hex("4000000a00")).is_ok());
    assert!(postcard::from_bytes::<MetaRequest>(&from_hex("4000000a01")).is_err(), "announces an operation");
}

#[test]
fn an_outcome_is_stored_in_the_short_form_unless_that_loses_something() {
    let id = DelegationId { notice: InodeId(9), number: 1 };
    let request = MetaRequest::Single(DeferredOp::ReserveInodes(id).into());
    let in_batch = |error| Ok(MetaResponse::Batch(vec![Err(error)]));
    let detail = |outcome: &Result<MetaResponse>| match outcome {
        Ok(response) => response.outcomes().find_map(|outcome| outcome.err()?.detail()),
        Err(error) => error.detail(),
    };
    let renamed = OpReply::Renamed { moved: attr(), other: Some(InodeId(9)) };
    let mixed = vec![Ok(OpReply::Done), Err(Error::new(ErrorKind::Exists, "no")), Ok(renamed)];
    for (outcome, encoded) in [
        (Ok(OpReply::Done.into()), "0000"),
        (
            Ok(MetaResponse::Batch(mixed)),
            "00020300000101026e6f0005ac0200a40301e80764f0a204f0a204000000000000010000000109",
        ),
        (Ok(OpReply::SnapshotBegun(7).into()), "40000207"),
        (Ok(MetaResponse::Single(OpReply::ReservedInodes(InodeId(900)))), "00048407"),
        (Err(Error::new(ErrorKind::Exists, "no")), "0101026e6f"),
        (in_batch(Error::new(ErrorKind::Exists, "no")), "0002010101026e6f"),
        (Err(Error::busy("no")), "400113026e6f0100"),
        (in_batch(Error::busy("no")), "40000001010113026e6f0100"),
    ] {
        assert_eq!(hex(&postcard::to_vec(&StoredOutcome::new(outcome.clone())).expect("encodes")), encoded);
        let read = postcard::from_bytes::<StoredOutcome>(&from_hex(encoded)).expect("decodes").into_outcome(&request);
        assert_eq!((detail(&read), read), (detail(&outcome), outcome));
    }
}
