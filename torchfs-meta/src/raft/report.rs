//! [`NodeReports`]: the last report of each metadata node about its release, clock, disk and data directory.

use super::recovery::DirectoryReport;
use super::{LogEnd, LogId};
use crate::clock::{ClockReading, WallClock};
use crate::disk_reserve::{DiskReserve, DiskUsage};
use crate::identity::Incarnations;
use crate::machine_report::MachineReport;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;
use torchfs_protocol::meta::Timestamp;
use torchfs_protocol::rpc::ExpectedCluster;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};

/// Maximum age of a report on which a decision is based.
const REPORT_AGE_MAX: Duration = Duration::from_secs(5);

/// A metadata node's report about itself. New fields must be added at the end, because 0.7 ignores trailing bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The highest format level that its release supports.
    pub format_level: u32,
    /// Its wall clock at the time of the answer.
    pub clock: Timestamp,
    /// The file system that holds its data directory.
    pub disk: DiskUsage,
    /// The content of its data directory.
    pub directory: DirectoryReport,
    /// The client that looks for an older cluster at this address, while this node has no cluster.
    pub expected_cluster: Option<String>,
}

/// An answer of a peer, with its times.
#[derive(Clone, Debug)]
pub struct ReceivedReport {
    /// When the request was sent.
    pub asked: Instant,
    /// When the answer arrived. The peer read its clock between the two times.
    pub received: Instant,
    /// The report, or why there is none.
    pub report: Result<NodeReport>,
}

/// Sources of this node's own report.
#[derive(Debug)]
pub struct OwnDirectory {
    /// Whether the node votes, and what is damaged.
    pub incarnations: Arc<Incarnations>,
    /// The last entry of its log.
    pub log_end: LogEnd,
    /// The last entry that is readable in damaged stores that were quarantined.
    pub damaged_log_end: Option<LogId>,
    /// The cluster that its clients expect.
    pub expected_cluster: ExpectedCluster,
}

/// The last report of each peer, and what follows from all of them.
#[derive(Debug)]
pub struct NodeReports {
    disk: DiskReserve,
    own: OwnDirectory,
    format_level: u32,
    peers: Mutex<BTreeMap<MetaId, ReceivedReport>>,
    /// The format level in the last answer of each peer, however old it is.
    last_levels: Mutex<BTreeMap<MetaId, u32>>,
    /// The machine of this node, and that in the last answer of each peer.
    machines: Mutex<BTreeMap<MetaId, MachineReport>>,
    /// The leader that this node knew when it requested these reports.
    leader_at_request: Mutex<Option<MetaId>>,
    /// Why the cluster cannot store more, if that is the case.
    shortage: Mutex<Option<Error>>,
    clock: Mutex<WallClock>,
    /// Whether this process has found a leader.
    has_found_leader: AtomicBool,
}

impl NodeReports {
    /// Creates an empty table. `disk` holds this node's data directory; `format_level` is the highest level that it
    /// supports.
    pub fn new(disk: DiskReserve, own: OwnDirectory, format_level: u32) -> Self {
        let (peers, last_levels, leader_at_request, shortage, has_found_leader) = Default::default();
        let clock = Mutex::new(WallClock::new(Instant::now(), SystemTime::now().into()));
        NodeReports {
            disk,
            own,
            format_level,
            peers,
            last_levels,
            machines: Mutex::default(),
            leader_at_request,
            shortage,
            clock,
            has_found_leader,
        }
    }

    /// This node's own report. Fails if the file system of the data directory does not answer.
    pub fn own(&self) -> Result<NodeReport> {
        Ok(NodeReport {
            format_level: self.format_level,
            clock: SystemTime::now().into(),
            disk: self.disk.usage()?,
            directory: self.directory(),
            expected_cluster: self.own.expected_cluster.last().map(|request| request.to_string()),
        })
    }

    /// The content of this node's data directory.
    pub fn directory(&self) -> DirectoryReport {
        let incarnations = &self.own.incarnations;
        let damage = incarnations.damage();
        let is_voter = incarnations.is_admitted();
        DirectoryReport {
            is_voter,
            lacks_leader: !is_voter && !self.has_found_leader.load(Ordering::Relaxed),
            log_end: self.own.log_end.get(),
            damaged_log_end: self.own.damaged_log_end.filter(|_| damage.is_some()),
            damage,
        }
    }

    pub(crate) fn note_machine(&self, node: MetaId, machine: Option<MachineReport>) {
        let mut machines = self.machines.lock();
        match machine {
            Some(machine) => machines.insert(node, machine),
            None => machines.remove(&node),
        };
    }

    pub(crate) fn machines(&self) -> BTreeMap<MetaId, MachineReport> {
        self.machines.lock().clone()
    }

    pub(super) fn note_leader(&self) {
        self.has_found_leader.store(true, Ordering::Relaxed);
    }

    /// Records answers to requests that were sent while this node knew `leader`.
    pub(super) fn add(&self, reports: Vec<(MetaId, ReceivedReport)>, leader: Option<MetaId>) {
        self.lock().extend(reports);
        *self.leader_at_request.lock() = leader;
    }

    /// Whether the answers may be older than the election of `leader`.
    pub(super) fn may_precede(&self, leader: MetaId) -> bool {
        *self.leader_at_request.lock() != Some(leader)
    }

    /// The last answer of each peer.
    pub fn peers(&self) -> BTreeMap<MetaId, ReceivedReport> {
        self.lock().clone()
    }

    /// The wall time that most metadata nodes agree on.
    pub fn wall_time(&self) -> Timestamp {
        self.clock.lock().read(Instant::now(), SystemTime::now().into())
    }

    /// Compares this node's clock with those of its peers. `own` is this node, `nodes` the number of all metadata
    /// nodes.
    pub(super) fn compare_clocks(&self, own: MetaId, nodes: usize) {
        let mut readings = vec![ClockReading { node: own, at: Instant::now(), time: SystemTime::now().into() }];
        readings.extend(self.lock().iter().filter_map(|(&node, ReceivedReport { asked, received, report })| {
            let time = report.as_ref().ok().filter(|_| received.elapsed() < REPORT_AGE_MAX)?.clock;
            Some(ClockReading { node, at: *asked + received.duration_since(*asked) / 2, time })
        }));
        self.clock.lock().compare(&readings, nodes);
    }

    /// The highest format level that this node supports.
    pub(super) fn own_format_level(&self) -> u32 {
        self.format_level
    }

    /// The highest format level that a peer supports, if it has reported recently.
    pub(super) fn format_level_of(&self, peer: MetaId) -> Option<u32> {
        let peers = self.lock();
        let answer = peers.get(&peer).filter(|answer| answer.received.elapsed() < REPORT_AGE_MAX)?;
        answer.report.as_ref().ok().map(|report| report.format_level)
    }

    /// Remembers the format level of a peer.
    pub(super) fn note_level(&self, peer: MetaId, level: u32) {
        self.last_levels.lock().insert(peer, level);
    }

    /// The highest format level that this node and all of `others` supported at their last answers.
    pub(super) fn last_common_level(&self, others: impl IntoIterator<Item = MetaId>) -> Result<u32> {
        let levels = self.last_levels.lock();
        others.into_iter().try_fold(self.format_level, |common, peer| match levels.get(&peer) {
            Some(level) => Ok(common.min(*level)),
            None => {
                Err(Error::new(ErrorKind::Unavailable, format!("metadata node {peer} has not reported its release")))
            }
        })
    }

    /// Whether a peer answers but does not support a format level.
    pub(super) fn is_outdated(&self, peer: MetaId, level: u32) -> bool {
        self.lock()
            .get(&peer)
            .is_some_and(|answer| answer.report.as_ref().is_ok_and(|report| report.format_level < level))
    }

    /// Whether a peer has recently reported that its data directory has everything that it should have.
    pub(super) fn has_whole_directory(&self, peer: MetaId) -> bool {
        self.lock().get(&peer).is_some_and(|answer| {
            answer.received.elapsed() < REPORT_AGE_MAX
                && answer.report.as_ref().is_ok_and(|report| report.directory.is_voter)
        })
    }

    /// The disk of this node.
    pub fn disk(&self) -> &DiskReserve {
        &self.disk
    }

    pub(super) fn shortage(&self) -> Option<Error> {
        self.shortage.lock().clone()
    }

    pub(super) fn set_shortage(&self, shortage: Option<Error>) {
        *self.shortage.lock() = shortage;
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<MetaId, ReceivedReport>> {
        self.peers.lock()
    }
}
