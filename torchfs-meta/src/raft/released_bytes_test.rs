//! Each variant of each log entry, and of each message between metadata nodes, has the bytes that the release gave it.

use super::network::{Envelope, PeerResponse};
use super::{CommandSender, LogEntry, Proposal, decode, encode};
use bytes::Bytes;
use openraft::entry::RaftEntry;
use openraft::{BasicNode, Membership};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_corpus::{ReleasedBytes, variants};
use torchfs_protocol::Error;
use torchfs_protocol::meta::{Command, Timestamp};

/// What a [`Proposal`] encodes: the cluster time, the wall time, the sender and the command.
type ProposalContent = (Timestamp, Option<Timestamp>, CommandSender, Command);

#[test]
fn messages_between_nodes() {
    released::<Envelope>("peer_requests").check(variants);
    released::<PeerResponse>("peer_responses").check(variants);
}

#[test]
fn log_entries() {
    released::<LogEntry>("log_entries").check(|| {
        // The decoder refuses a generated membership, because its voter is none of its nodes.
        let nodes = BTreeMap::from([(1, BasicNode::new("voter:1")), (2, BasicNode::new("learner:1"))]);
        let membership = Membership::new(vec![BTreeSet::from([1])], nodes).expect("valid");
        let mut entries = variants::<LogEntry>();
        entries.push(LogEntry::new_membership(entries[0].log_id(), membership));
        entries
    });
}

#[test]
fn commands_in_log_entries() {
    let encode = |(time, wall, sender, command): &ProposalContent| {
        let proposal = Proposal::new(*time, *wall, command).and_then(|proposal| proposal.with_sender(sender.clone()));
        proposal.expect("encodes").encoded.to_vec()
    };
    let decode = |bytes: &[u8]| Proposal { encoded: Bytes::copy_from_slice(bytes) }.decode_with_sender();
    // Only the tags of the operations differ. The longest are those of a deferred operation in a batch.
    ReleasedBytes { name: "log_commands", encode, decode }.check_changed(13, || {
        let mut contents = variants::<ProposalContent>();
        let (time, wall, (token, author), command) = contents[0].clone();
        for sender in [(None, None), (token, None), (None, author)] {
            contents.push((time, wall, sender, command.clone()));
        }
        // As at format level 1.
        contents.push((time, None, (None, None), command));
        contents
    });
}

fn released<T: Serialize + DeserializeOwned>(name: &'static str) -> ReleasedBytes<T, Error> {
    let encode = |value: &T| encode(value).expect("encodes");
    ReleasedBytes { name, encode, decode: |bytes| decode(bytes, "a recording") }
}
