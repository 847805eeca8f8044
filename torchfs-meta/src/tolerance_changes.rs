//! The rules by which the tolerance of a cluster begins and changes. They are pure; `service/tolerance.rs` applies them.
//!
//! It rises by itself only with new hardware, if that costs a tenth of the space at most, and leaves no less free space than
//! before. Only an administrator lowers it, also by removing machines that it needs.

use crate::shard_limits::ShardLimits;
use crate::state::StripeTally;
use crate::tolerance::{AFFORDABLE_PERCENT, ONE_MACHINE};
use crate::topology::Topology;
use torchfs_protocol::layout::Profile;
use torchfs_protocol::meta::StripeCondition;
use torchfs_protocol::meta::tolerance::{
    CodeTolerance, DomainFailures, FailureCounts, ToleranceChange, ToleranceOption, ToleranceReport, ToleranceTable,
};
use torchfs_protocol::placement::Candidate;
use torchfs_protocol::{Error, ErrorKind, Result};

impl Topology {
    /// The table with an entry for a code. `None` if that needs no change, or if an upgraded cluster has no table yet.
    pub(crate) fn table_with(&self, profile: Profile) -> Option<ToleranceTable> {
        let mut table = self.table.clone().filter(|table| table.of(profile).is_none())?;
        if table.codes.is_empty() {
            table.last_node = self.last_node();
        }
        table.codes.insert((profile.data, profile.parity), self.code_tolerance(profile));
        Some(table)
    }

    /// The table to store before a stripe of a code is allocated. With too few nodes, the code gets no entry yet.
    pub(crate) fn table_for_allocation(&self, profile: Profile) -> Option<ToleranceTable> {
        match self.members().len() < profile.shards() {
            // An empty table tells the cluster from an upgraded one.
            true => self.table.clone().filter(|table| table.revision == 0),
            false => self.table_with(profile),
        }
    }

    /// The first table of an upgraded cluster. A code keeps what all its stripes survive, or what new ones still get.
    pub(crate) fn adopted_table(&self, tally: &StripeTally) -> ToleranceTable {
        let members = self.members();
        let mut with_room = members.clone();
        with_room.retain(|node| self.is_down(*node) || self.with_room.contains(node));

        let mut table = ToleranceTable { last_node: self.last_node(), ..ToleranceTable::default() };
        for profile in tally.profiles() {
            let best = self.reachable(profile, DomainFailures::MAX, &members);
            let stored = tally.weakest_whole(profile).unwrap_or_default().at_least(ONE_MACHINE);
            let new = self.reachable(profile, best, &with_room).counts();
            let kept = stored.at_least(new).at_most(best.counts());
            let target = best.with_machines(kept.machines).with_racks(kept.racks);
            table.codes.insert((profile.data, profile.parity), CodeTolerance { target, assured: kept });
        }
        table
    }

    /// The table for the present nodes and stripes. `nodes` are those that take shards.
    pub(crate) fn adjusted_table(&self, tally: &StripeTally, nodes: &[Candidate]) -> Option<ToleranceTable> {
        let is_repaired = tally.stripes(|class| class.condition == StripeCondition::Degraded) == 0;
        let Some(mut table) = self.table.clone() else {
            // Degraded stripes do not show how far they are spread.
            return is_repaired.then(|| self.adopted_table(tally));
        };

        if let Some(table) = tally.profiles().into_iter().find_map(|profile| self.table_for_allocation(profile)) {
            return Some(table);
        }

        let earlier: Vec<Candidate> = nodes.iter().filter(|node| Some(node.node) <= table.last_node).cloned().collect();
        // The free space of nodes that are down is unknown.
        let has_grown = earlier.len() < nodes.len() && nodes.len() == self.members().len();
        for (&(data, parity), code) in &mut table.codes {
            let profile = Profile { data, parity, ..Profile::DEFAULT };
            if has_grown {
                *code = self.code_tolerance(profile);
                let free_before = self.free_content_bytes(profile, code.target, &earlier);
                let keeps_space = |raised| self.free_content_bytes(profile, raised, nodes) >= free_before;
                code.target = self.affordable(profile, code.target, keeps_space);
            }

            let reachable = self.reachable(profile, code.target, &self.members()).counts();
            if is_repaired {
                code.assured =
                    code.assured.at_least(tally.weakest_whole(profile).unwrap_or(reachable).at_most(reachable));
            }
        }
        if has_grown {
            table.last_node = self.last_node();
        }
        // A cluster without files chooses its tolerance with the first one.
        Some(table).filter(|table| !table.codes.is_empty() && self.table.as_ref() != Some(table))
    }

    /// Refuses a tolerance that the nodes cannot give a code, or that leaves too little space for its stripes.
    pub(crate) fn check_change(&self, profile: Profile, change: ToleranceChange, tally: &StripeTally) -> Result<()> {
        if change.machines.is_some() && change.racks > change.machines {
            let message = "a rack takes its machines with it, so no more racks than machines can be tolerated";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        let before = self.code_tolerance(profile);
        let target = before.changed(change).target;
        let reachable = self.reachable(profile, target, &self.members());
        let FailureCounts { machines, racks } = reachable.counts();
        if change.machines > Some(machines) || change.racks > Some(racks) {
            let message = format!(
                "with {profile} on these storage nodes, the nearest tolerance is {machines} for machines and {racks} for \
                 racks: add machines or racks, or choose a code with more parity"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }

        let capacity = self.content_capacity(profile, ShardLimits::new(profile, reachable)) * profile.shards() as u128
            / u128::from(profile.data);
        let stored = u128::from(tally.stored_bytes());
        if before.target.counts().is_below(target.counts()) && (1..stored).contains(&capacity) {
            let message = format!(
                "only {} % of the stored data would fit with this tolerance: enlarge the smallest machines or racks first",
                capacity * 100 / stored
            );
            return Err(Error::new(ErrorKind::NoSpace, message));
        }
        Ok(())
    }

    /// `nodes` are those that take shards.
    pub(crate) fn report(&self, profile: Profile, tally: &StripeTally, nodes: &[Candidate]) -> ToleranceReport {
        let members = self.members();
        let target = self.reachable(profile, self.code_tolerance(profile).target, &members);
        let option = |target: DomainFailures| ToleranceOption {
            failures: target.counts(),
            writable_bytes: self.free_content_bytes(profile, target, nodes),
        };
        let present = option(target);

        let FailureCounts { machines, racks } = present.failures;
        let gain_bytes =
            self.content_capacity(profile, ShardLimits::new(profile, target)) * (100 - AFFORDABLE_PERCENT) / 100;
        let lower = (1..=machines)
            .rev()
            .flat_map(|machines| (0..=racks.min(machines)).rev().map(move |racks| (machines, racks)))
            .map(|(machines, racks)| option(target.with_machines(machines).with_racks(racks)))
            .find(|lower| u128::from(lower.writable_bytes) > u128::from(present.writable_bytes) + gain_bytes);

        let raised = |least: FailureCounts| {
            let least = self.reachable(profile, target.at_least(least), &members);
            option(self.affordable(profile, least, |_| true))
        };
        let mut higher = [ONE_MACHINE, FailureCounts { machines: 1, racks: 1 }].into_iter().map(raised);
        let higher = higher.find(|higher| present.failures.is_below(higher.failures));

        let awaiting_stripes = tally.stripes(|class| class.is_below_target(self) && !class.is_crowded(self));
        ToleranceReport { present, lower, higher, awaiting_stripes }
    }
}
