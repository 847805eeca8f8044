//! Answers what operators ask about machines: how many may fail, and whether one may stop.

use super::MetadataServer;
use crate::machines::{MachineMap, MetaLocation};
use crate::state::{self, BackupHold, RepairSettings};
use crate::topology::FailureUnit;
use std::collections::BTreeMap;
use torchfs_protocol::meta::maintenance::{ClusterOverview, LatestBackup, PeerUsage, StopEffects};
use torchfs_protocol::meta::{MachineHealth, MetaStatus, NodeRecord, NodeState, StripeSpread};
use torchfs_protocol::{NodeId, Result};

impl MetadataServer {
    /// The storage nodes with the failure domains that placement uses, and their machines.
    pub(crate) fn located_nodes(&self, term: u64) -> Result<(Vec<NodeRecord>, MachineMap)> {
        let view = self.state.view()?;
        let mut nodes = state::nodes(&*view)?;
        let mut machines = MachineMap::new(&nodes, self.node_tracker.lock().for_term(term).host_names());
        machines.topology.table = state::tolerance_table(&*view)?;
        machines.locate(&mut nodes);
        Ok((nodes, machines))
    }

    fn metas(&self) -> Vec<MetaLocation> {
        let mut machines = self.consensus.reports().machines();
        let locate = |MetaStatus { id, addr, state }| MetaLocation {
            addr,
            is_voting: matches!(state.as_str(), "leader" | "follower"),
            machine: machines.remove(&id),
        };
        self.consensus.member_list().into_iter().map(|member| member.status).map(locate).collect()
    }

    /// [`Self::metas`], in which a node that has just stopped does not vote.
    async fn responding_metas(&self) -> Vec<MetaLocation> {
        let reports = self.consensus.ask_reports().await;
        let mut members = self.consensus.members().addrs;
        members.retain(|id, _| reports.get(id).is_some_and(Result::is_ok));
        let mut metas = self.metas();
        metas.iter_mut().for_each(|meta| meta.is_voting &= members.values().any(|addr| *addr == meta.addr));
        metas
    }

    /// The answer to [`FeatureQuery::Machines`](torchfs_protocol::meta::FeatureQuery::Machines).
    pub(super) async fn machine_health(&self) -> Result<MachineHealth> {
        let survey = self.survey().await?;
        let census = &survey.files.census;
        let machines = &survey.files.machines;
        let new_file_failures_tolerated = machines.topology.target(survey.profile).machines.into();
        Ok(MachineHealth {
            machines: machines.machines(),
            metadata_failures_tolerated: machines.metadata_failures_tolerated(FailureUnit::Machine, &self.metas()),
            new_file_failures_tolerated,
            safer_profile: if new_file_failures_tolerated == 0 { machines.safe_profile() } else { None },
            stripes: (!census.is_counting()).then(|| StripeSpread {
                failures_tolerated: census.tally.weakest(|all| all.machines),
                crowded_stripes: survey.files.crowded_stripes(),
            }),
        })
    }

    pub(super) async fn overview(&self, term: u64) -> Result<ClusterOverview> {
        let (survey, view) = (self.survey().await?, self.state.view()?);
        let (census, machines) = (&survey.files.census, &survey.files.machines);
        let (settings, now, mut codes) = (RepairSettings::read(&*view)?, self.proposer.cluster_time(), BTreeMap::new());
        for (profile, bytes) in census.tally.classes.iter().map(|(class, (all, _))| (class.profile(), all.bytes)) {
            codes.entry((profile.parity, profile.data)).or_insert((profile, 0)).1 += bytes;
        }
        let racks = u32::from(machines.topology.target(survey.profile).racks)
            .min(machines.metadata_failures_tolerated(FailureUnit::Rack, &self.metas()));
        let holds = settings.holds.into_iter().map(|(node, until)| (node, until.since(now).as_secs()));
        let own = PeerUsage::of(self.security.watch().borrow().tls.as_ref().and_then(|tls| tls.credentials()));
        Ok(ClusterOverview {
            certificate_expires: own.certificate.map(|(_, expires)| expires),
            is_counting: census.is_counting(),
            rack_failures_tolerated: (machines.topology.has_racks() && !census.is_counting())
                .then(|| census.tally.weakest(|all| all.racks).unwrap_or(racks).min(racks)),
            codes: codes.into_values().collect(),
            compactable_bytes: census.tally.wasted.bytes,
            node_bytes: census.tally.nodes.iter().map(|(node, shards)| (*node, shards.all.bytes)).collect(),
            holds: holds.filter(|(_, seconds)| *seconds > 0).collect(),
            repair_bytes_per_second: settings.bytes_per_second,
            backup: self.latest_backup(term).await?,
        })
    }

    /// The latest backup. Repair skips its pinned stripes, so their shards count as lost once it begins for their node.
    pub(crate) async fn latest_backup(&self, term: u64) -> Result<Option<LatestBackup>> {
        let mut dead = self.repair_status(term)?.silent_nodes;
        dead.retain(|(_, grace_seconds)| *grace_seconds == 0);
        let wall = self.consensus.reports().wall_time();
        let now = self.proposer.cluster_time();
        let find = self.read(move |view| {
            let Some(mut backup) = BackupHold::read(view)?.and_then(|hold| hold.latest(wall)) else { return Ok(None) };
            for (node, _) in dead {
                backup.has_lost_data = backup.has_lost_data || state::does_backup_need(view, node, now, |_| false)?;
            }
            Ok(Some(backup))
        });
        find.await
    }

    pub(super) async fn stop_effects(&self, name: &str) -> Result<StopEffects> {
        let metas = Box::pin(self.responding_metas()).await;
        let survey = self.fresh_survey().await?;
        let (census, machines) = (&survey.files.census, &survey.files.machines);
        let (unit, keeps_quorum) = machines.find(name, &metas)?;
        let stops = |node: &NodeId| unit.is_some_and(|(unit, id)| machines.topology.unit_of(unit, *node) == id);
        let dependent = unit.and_then(|unit| census.tally.dependent.get(&unit)).map_or(0, |stripes| stripes.count);
        let unreadable = census.tally.stripes(|class| !class.is_readable());
        Ok(StopEffects {
            nodes: survey.files.nodes.iter().map(|node| node.id).filter(stops).collect(),
            unreadable_stripes: (!census.is_counting()).then_some(dependent + unreadable),
            blocks_commits: unit.is_some_and(|unit| self.is_needed_by_writers(unit)),
            keeps_quorum,
            nodes_left: machines.topology.nodes_in(NodeState::Up).iter().filter(|node| !stops(node)).count() as u32,
        })
    }
}
