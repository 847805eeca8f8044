//! [`ComparedStores`]: sends each request to the state machine and to the reference model, and compares the answers.

use super::operations::{origin, register, simple_op, start, transaction};
use crate::kv::Durability;
use crate::kv::memory::MemoryKv;
use crate::state::{StandaloneMetaStore, delegations, fsck};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::memory::MemoryMeta;
use torchfs_protocol::meta::{
    Command, DeferredOp, FeatureQuery, FileLock, InternalOp, Listing, LockMode, LockOwner, MetaOp, MetaQuery,
    MetaRequest, MetaResponse, Name, OpReply, OriginObjectId, QueryReply, RETENTION_DEFAULT, Timestamp,
};
use torchfs_protocol::{ClientId, ClusterId, ErrorKind, InodeId, RequestId, Result, StripeId};

/// A step of a test run.
#[derive(Clone, Debug)]
pub(super) enum ModelStep {
    Op(Box<MetaRequest>),
    /// Repeats the command that was sent this many commands ago.
    Retry(usize),
    Wait(i64),
}

impl ModelStep {
    fn single(op: MetaOp) -> Self {
        ModelStep::Op(Box::new(op.into()))
    }
}

pub(super) fn step() -> impl Strategy<Value = ModelStep> {
    prop_oneof![
        20 => simple_op().prop_map(ModelStep::single),
        2 => vec(simple_op(), 0..5).prop_map(|ops| ModelStep::Op(Box::new(MetaRequest::Batch(ops)))),
        2 => transaction().prop_map(|ops| ModelStep::Op(Box::new(MetaRequest::Batch(ops)))),
        2 => (1usize..6).prop_map(ModelStep::Retry),
        3 => (0i64..40).prop_map(ModelStep::Wait),
    ]
}

/// The state machine and the reference model.
pub(super) struct ComparedStores {
    machine: StandaloneMetaStore,
    model: MemoryMeta,
    sent: Vec<Command>,
    now: Timestamp,
    /// The inodes to compare at the end.
    inodes: BTreeSet<InodeId>,
    /// All requests except retries, with their times and senders.
    pub log: Vec<(Timestamp, ClientId, MetaRequest)>,
    pub outcomes: OutcomeCounts,
}

impl ComparedStores {
    pub fn new() -> Self {
        let (cluster, profile) = (ClusterId(7), Profile::DEFAULT);
        let kv = Box::new(MemoryKv::new());
        let machine = StandaloneMetaStore::open(kv, Durability::Process, cluster, profile).expect("opens");
        let mut pair = ComparedStores {
            machine,
            model: MemoryMeta::new(cluster, profile),
            sent: Vec::new(),
            now: Timestamp::default(),
            inodes: (0..40).map(InodeId).collect(),
            log: Vec::new(),
            outcomes: OutcomeCounts::default(),
        };
        (1..=6).for_each(|number| pair.same(&ModelStep::single(register(number, number as u32))));
        start().into_iter().for_each(|op| pair.same(&ModelStep::single(op)));
        pair.same(&ModelStep::single(MetaOp::Internal(InternalOp::ReserveStripes { count: 14 })));
        pair
    }

    pub fn now(&self) -> Timestamp {
        self.now
    }

    pub fn same(&mut self, step: &ModelStep) {
        match step {
            ModelStep::Wait(seconds) => {
                self.now = Timestamp { seconds: self.now.seconds + seconds, nanos: 7 };
                self.machine.set_time(self.now);
                self.model.set_time(self.now);
            }
            ModelStep::Retry(back) => {
                if let Some(at) = self.sent.len().checked_sub(*back) {
                    drop(self.apply(self.sent[at].clone()));
                }
            }
            ModelStep::Op(op) => drop(self.send(ClientId((self.sent.len() as u64 + 1) % 2), (**op).clone())),
        }
    }

    pub fn send(&mut self, client: ClientId, op: MetaRequest) -> Result<MetaResponse> {
        self.log.push((self.now, client, op.clone()));
        let answer = if let MetaRequest::Single(MetaOp::Internal(op)) = &op {
            let ours = self.machine.internal(op.clone());
            compare(ours.clone(), self.model.internal(op.clone()), op);
            ours.map(MetaResponse::Single)
        } else {
            let sequence = self.sent.len() as u64 + 1;
            let request = RequestId { client, sequence };
            self.apply(Command { request, answered_below: sequence.saturating_sub(4), op: op.clone() })
        };
        self.outcomes.count_request(&op, &answer);
        answer
    }

    fn apply(&mut self, command: Command) -> Result<MetaResponse> {
        let ours = self.machine.apply_now(&command);
        compare(ours.clone(), self.model.apply_now(&command), &command);
        let replies = ours.iter().flat_map(MetaResponse::outcomes).flatten();
        self.inodes.extend(replies.filter_map(OpReply::attr).map(|attr| attr.ino));
        // A refused sequence must leave none of its inodes behind.
        if let Some(DeferredOp::Sequence { steps, .. }) = command.op.ops().first().and_then(MetaOp::deferred) {
            self.inodes.extend(steps.iter().filter_map(|step| Some(step.shown.as_ref()?.ino)));
        }
        self.sent.push(command);
        ours
    }

    fn ask(&self, query: MetaQuery) -> Result<QueryReply> {
        let ours = self.machine.query_now(&query);
        compare(ours.clone(), self.model.query_now(&query), query);
        ours
    }

    pub fn ask_feature(&self, query: FeatureQuery) {
        self.ask(query.into()).expect("answers");
    }

    /// Sends a query for names as a client that may hold a delegation.
    pub fn ask_as(&mut self, client: ClientId, query: MetaQuery) {
        let answer = self.ask(FeatureQuery::Names { holder: client, query: query.clone() }.into());
        self.outcomes.count(&variant(&query), &answer);
    }

    /// Collects what was deleted before now. Only this shows from which time the age of a deleted inode counts.
    pub fn same_after_collection(&mut self) {
        let (before, clients_before) = (self.now.plus(RETENTION_DEFAULT), Timestamp { seconds: i64::MIN, nanos: 0 });
        self.same(&ModelStep::single(MetaOp::Internal(InternalOp::Collect { before, clients_before })));
        self.inodes.iter().for_each(|ino| drop(self.ask(MetaQuery::Attr(*ino))));
    }

    /// Ends all delegations, so that all names can be compared.
    pub fn revoke_all(&mut self) {
        for (client, delegation, _) in delegations(self.machine.kv()).expect("reads") {
            let revoke = MetaOp::from(DeferredOp::RecallDelegation { delegation, revokes: true });
            self.send(client, revoke.into()).expect("revokes");
        }
    }

    /// Compares the answers to all queries.
    pub fn all_the_same(&self) {
        drop(self.ask(FeatureQuery::TreeTotals(self.inodes.iter().copied().collect()).into()));
        for &ino in &self.inodes {
            drop(self.ask(FeatureQuery::QuotaRoom(ino).into()));
            drop(self.ask(FeatureQuery::Quotas { after: Some(ino) }.into()));
            self.ask_feature(FeatureQuery::WriteBack(ino));
            for query in [MetaQuery::Attr(ino), MetaQuery::Open(ino), MetaQuery::Parent(ino), MetaQuery::ReadLink(ino)]
            {
                drop(self.ask(query));
            }
            drop(self.ask(MetaQuery::Profile(ino)));
            drop(self.ask(MetaQuery::Retention(ino)));
            drop(self.ask(MetaQuery::Versions { ino, name: None, after: None }));
            for text in ["a", "b", "c", "d"] {
                let name = Name::new(text).ok();
                drop(self.ask(MetaQuery::Versions { ino, name: name.clone(), after: None }));
                drop(self.ask(MetaQuery::Versions { ino, name: None, after: name }));
            }
            for number in 0..4 {
                let owner = LockOwner { client: ClientId(number % 2), number };
                let lock = FileLock { owner, pid: 1, mode: LockMode::Exclusive, start: number, end: 8 };
                drop(self.ask(MetaQuery::Lock { ino, lock }));
            }
            if let Ok(QueryReply::Names(names)) = self.ask(MetaQuery::Xattrs(ino)) {
                names.into_iter().for_each(|name| drop(self.ask(MetaQuery::Xattr { ino, name })));
            }
            self.same_pages(ino);
        }
        let stripes = (0..20).map(StripeId).collect();
        let (abandoned, records) = (MetaQuery::Abandoned(stripes), (0..20).map(StripeId).collect::<Vec<_>>());
        for query in [
            MetaQuery::Map,
            MetaQuery::Status,
            MetaQuery::Health,
            MetaQuery::FsStat,
            MetaQuery::Security,
            MetaQuery::StripeUsage(records.clone()),
            MetaQuery::StripeRecords(records),
            MetaQuery::BadShards,
            MetaQuery::RetainedTotals,
            abandoned,
        ] {
            self.ask(query).expect("answers");
        }
        let objects = |first: u64| FeatureQuery::OriginObjects((first..first + 32).map(OriginObjectId).collect());
        let objects = (0..256).step_by(32).map(objects);
        for query in objects.chain([FeatureQuery::Origin(origin(1).id()), FeatureQuery::OriginTotals]) {
            self.ask_feature(query);
        }
    }

    fn same_pages(&self, ino: InodeId) {
        for limit in [1, 3, 4096] {
            let mut after = None;
            loop {
                let page = self.ask(MetaQuery::List { ino, after: after.clone(), limit, extents: limit != 3 });
                match page {
                    Ok(QueryReply::Listing(Listing { entries, more: true, .. })) => {
                        after = entries.last().map(|entry| entry.name.clone());
                    }
                    _ => break,
                }
            }
        }
    }

    pub fn same_path(&self, from: InodeId, path: &[u8]) {
        for follow in [true, false] {
            drop(self.ask(MetaQuery::Resolve { from, path: path.to_vec(), follow }));
        }
    }

    pub fn sound(&self) {
        assert_eq!(fsck(self.machine.kv()).expect("reads"), Vec::<String>::new());
    }
}

fn compare<T: PartialEq + std::fmt::Debug>(ours: Result<T>, model: Result<T>, what: impl std::fmt::Debug) {
    assert_eq!(ours, model, "state machine left, model right: {what:?}");
    assert_ne!(ours.err().map(|error| error.kind()), Some(ErrorKind::Corrupt), "{what:?}");
}

/// The name of a variant.
fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").split([' ', '(']).next().unwrap_or_default().to_owned()
}

fn op_name(op: &MetaOp) -> String {
    op.deferred().map(variant).or_else(|| op.feature().map(variant)).unwrap_or_else(|| variant(op))
}

/// How often each kind of request had each outcome, as in "Rename ok" and "Rename NotEmpty".
#[derive(Debug, Default)]
pub(super) struct OutcomeCounts(BTreeMap<String, u32>);

impl OutcomeCounts {
    fn count<T>(&mut self, what: &str, answer: &Result<T>) {
        let outcome = answer.as_ref().map_or_else(|error| variant(&error.kind()), |_| "ok".to_owned());
        *self.0.entry(format!("{what} {outcome}")).or_default() += 1;
    }

    /// The operations of an accepted sequence count as "queued Rename ok". Other batches do not count.
    fn count_request(&mut self, request: &MetaRequest, answer: &Result<MetaResponse>) {
        match (request, request.ops().first().and_then(MetaOp::deferred)) {
            (MetaRequest::Single(op), _) => self.count(&op_name(op), answer),
            (MetaRequest::Batch(ops), Some(DeferredOp::Sequence { .. })) => {
                self.count("Sequence", answer);
                for op in ops.iter().skip(1).filter(|_| answer.is_ok()) {
                    self.count(&format!("queued {}", op_name(op)), answer);
                }
            }
            _ => {}
        }
    }

    pub fn add(&mut self, other: OutcomeCounts) {
        other.0.into_iter().for_each(|(outcome, count)| *self.0.entry(outcome).or_default() += count);
    }

    pub fn assert_at_least(&self, count_min: u32, outcomes: &[&str]) {
        let is_rare = |outcome: &&&str| self.0.get(**outcome).is_none_or(|count| *count < count_min);
        let rare: Vec<_> = outcomes.iter().filter(is_rare).collect();
        assert!(rare.is_empty(), "{rare:?} occur too rarely: {self:?}");
    }
}
