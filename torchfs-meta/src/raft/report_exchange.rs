//! Collects the reports of the metadata nodes. Every node asks every peer once a second, so that a new leader knows its
//! peers from the start.

use super::consensus::Consensus;
use super::network::{PeerRequest, PeerResponse};
use super::recovery::{self, DirectoryReport};
use super::report::{NodeReport, NodeReports, ReceivedReport};
use futures::future::join_all;
use openraft::async_runtime::watch::WatchReceiver;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::{debug, error};

/// Time between two requests to each peer.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Time between two requests while a peer does not answer. A new cluster waits for the first reports.
const REPORT_RETRY: Duration = Duration::from_millis(200);

/// How often a node logs why the cluster has no leader.
const ADVICE_INTERVAL: Duration = Duration::from_secs(10);

/// How long a peer may take to answer. The clock reading in a slower answer would be too inaccurate.
const REPORT_DEADLINE: Duration = Duration::from_millis(500);

impl Consensus {
    /// The reports of all metadata nodes.
    pub fn reports(&self) -> &NodeReports {
        &self.reports
    }

    /// The highest format level that every metadata node supports; `None` while one does not report.
    pub(crate) fn common_format_level(&self) -> Option<u32> {
        let own = self.reports.own_format_level();
        self.peers.others().try_fold(own, |common, peer| Some(common.min(self.reports.format_level_of(peer)?)))
    }

    /// Whether most voters support a format level. The others take no part in Raft once it is active.
    pub(crate) fn does_quorum_support(&self, level: u32) -> bool {
        let voters: Vec<u64> = self.raft.metrics().borrow_watched().membership_config.voter_ids().collect();
        let level_of = |voter: u64| {
            if voter == self.id.0 {
                Some(self.reports.own_format_level())
            } else {
                self.reports.format_level_of(MetaId(voter))
            }
        };
        let supporting = voters.iter().filter(|voter| level_of(**voter) >= Some(level)).count();
        supporting > voters.len() / 2
    }

    /// The format level of a new cluster. It fails until every metadata node has answered once.
    pub(crate) async fn founding_format_level(&self) -> Result<u32> {
        self.ask_reports().await;
        self.reports.last_common_level(self.peers.others())
    }

    /// Instructions for the operator if too few metadata nodes have an intact data directory to elect a leader.
    pub fn advice(&self) -> Option<String> {
        let leader = self.leader();
        // Before the first election of a new cluster, the peers report empty directories.
        if leader.is_some_and(|leader| self.reports.may_precede(leader)) {
            return None;
        }
        let peers = self.reports.peers().into_iter();
        let mut directories: BTreeMap<MetaId, DirectoryReport> =
            peers.filter_map(|(id, answer)| Some((id, answer.report.ok()?.directory))).collect();
        directories.insert(self.id, self.reports.directory());
        // A node that votes may still consider the last leader the current one.
        if leader.is_some() && !directories.values().any(|directory| directory.lacks_leader) {
            return None;
        }
        recovery::advice(1 + self.peers.others().count(), &directories)
    }

    /// Logs [`Consensus::advice`] until dropped.
    pub async fn log_advice(&self) {
        loop {
            sleep(ADVICE_INTERVAL).await;
            if let Some(advice) = self.advice() {
                error!("{advice}");
            }
        }
    }

    /// Requests a report from every node now, including this one.
    pub(crate) async fn ask_reports(&self) -> BTreeMap<MetaId, Result<NodeReport>> {
        let peers: Vec<MetaId> = self.peers.others().collect();
        let answers = join_all(peers.iter().map(|peer| async { (*peer, self.ask_report(*peer).await.report) })).await;
        let reports = self.reports.clone();
        let own = blocking(move || reports.own()).await;
        answers.into_iter().chain([(self.id, own)]).collect()
    }

    /// Requests reports from the peers until dropped.
    pub async fn collect_reports(&self) {
        loop {
            let leader = self.leader();
            let peers: Vec<MetaId> = self.peers.others().collect();
            let reports = join_all(peers.iter().map(|peer| async { (*peer, self.ask_report(*peer).await) })).await;
            if self.incarnations.is_admitted() && !self.members().addrs.contains_key(&self.id) {
                // The peers confirm that this node was removed.
                self.peers.greet_all_again();
            }
            let all_answer = reports.iter().all(|(_, received)| received.report.is_ok());
            self.reports.add(reports, leader);
            self.reports.compare_clocks(self.id, peers.len() + 1);
            if let Err(error) = self.compare_disks().await {
                debug!(%error, "cannot compare the disks of the metadata nodes");
            }
            sleep(REPORT_RETRY).await;
            if all_answer {
                // A restarted peer must report before it takes part, so this wait ends early.
                timeout(REPORT_INTERVAL - REPORT_RETRY, self.peers.levels.missing()).await.ok();
            }
        }
    }

    pub(super) async fn ask_report(&self, peer: MetaId) -> ReceivedReport {
        let (asked, start) = (Instant::now(), self.incarnations.start_of(peer));
        let answer = self.peers.ask(peer, PeerRequest::Report, REPORT_DEADLINE).await;
        let report = match answer {
            Ok(PeerResponse::Report(report, machine)) => {
                self.reports.note_machine(peer, machine);
                self.reports.note_level(peer, report.format_level);
                start.iter().for_each(|start| self.peers.levels.note(peer, *start, report.format_level));
                Ok(report)
            }
            Ok(_) => {
                Err(Error::new(ErrorKind::Protocol, format!("metadata node {peer} did not respond with a report")))
            }
            Err(error) => Err(error),
        };
        ReceivedReport { asked, received: Instant::now(), report }
    }
}
