//! Answers requests of administrators about the metadata nodes: adds and removes them, and reads backups.

use crate::open_backup::STREAM_START;
use crate::service::MetadataServer;
use crate::state;
use torchfs_protocol::meta::maintenance::{BackupStep, MaintenanceOp};
use torchfs_protocol::meta::{BackupPart, FeatureOp, InternalOp, MembersReply, MembersRequest};
use torchfs_protocol::rpc::{MetaFault, Peer};
use torchfs_protocol::security::AuthorityPem;
use torchfs_protocol::{Error, ErrorKind, MetaId, Result};
use tracing::info;

/// Maximum length of an address.
const ADDR_BYTES_MAX: usize = 300;

impl MetadataServer {
    pub(crate) async fn answer_members_request(
        &self,
        request: MembersRequest,
        peer: Peer,
    ) -> Result<MembersReply, MetaFault> {
        self.read_barrier().await?;
        match request {
            MembersRequest::List => {
                let restored = state::restored_backup(&*self.state.view()?)?;
                Ok(MembersReply::Members { members: self.consensus.member_list(), restored })
            }
            MembersRequest::Add(addr) => self.add_member(&addr).await.map(MembersReply::Added),
            MembersRequest::Remove(id) => self.remove_member(id).await.map(|()| MembersReply::Done),
            MembersRequest::Backup { transfer, offset } => {
                Ok(MembersReply::Backup(self.read_backup(transfer, offset, peer).await?))
            }
            MembersRequest::ConfirmRestore => {
                self.proposer.propose_internal(InternalOp::ConfirmRestore).await.map(|_| MembersReply::Done)
            }
        }
    }

    async fn add_member(&self, addr: &str) -> Result<MetaId, MetaFault> {
        if addr.len() > ADDR_BYTES_MAX || !addr.contains(':') {
            return Err(Error::new(ErrorKind::InvalidInput, "the address of a metadata node is HOST:PORT").into());
        }
        let _turn = self.changing_members.acquire().await;
        let members = self.consensus.member_list();
        if let Some(known) = members.iter().find(|member| member.status.addr == addr) {
            return Ok(known.status.id);
        }
        if let Some(learner) = members.iter().find(|member| !member.is_voter) {
            let (id, addr) = (learner.status.id, &learner.status.addr);
            let message = format!(
                "metadata node {id} ({addr}) does not vote yet, and one node is added at a time: start it, or remove it \
                 with `torchfs meta remove {id}`"
            );
            return Err(Error::new(ErrorKind::Conflict, message).into());
        }
        let used = state::last_meta_id(&*self.state.view()?)?;
        let last = members.iter().map(|member| member.status.id).chain(used).max().unwrap_or(MetaId(0));
        let id = MetaId(last.0 + 1);
        // Its address in `--peers` of other nodes, and what they remember of an id, always belong to one node.
        self.proposer.propose_internal(InternalOp::UseMetaId(id)).await?;
        self.consensus.add_learner(id, addr).await.map_err(|refused| self.proposer.fault(refused))?;
        info!("metadata node {id} ({addr}) was added. It votes when it has caught up");
        Ok(id)
    }

    async fn remove_member(&self, id: MetaId) -> Result<(), MetaFault> {
        let _turn = self.changing_members.acquire().await;
        let is_member = self.consensus.members().addrs.contains_key(&id);
        if !is_member && state::last_meta_id(&*self.state.view()?)? < Some(id) {
            return Err(Error::new(ErrorKind::NotFound, format!("there is no metadata node {id}")).into());
        }
        self.proposer.propose_internal(InternalOp::UseMetaId(id)).await?;
        self.consensus.remove_member(id).await.map_err(|refused| self.proposer.fault(refused))?;
        info!("metadata node {id} was removed");
        Ok(())
    }

    /// Makes a snapshot for the first request of a transfer, and reads a part of it.
    async fn read_backup(&self, transfer: u64, offset: u64, peer: Peer) -> Result<BackupPart, MetaFault> {
        let authority = self.security.authority().map(|authority| AuthorityPem(authority.to_pem()));
        if authority.is_some() && !matches!(peer, Peer::Certified(..)) {
            let message = "a backup contains the certificate authority: connect with an administrator's credentials";
            return Err(Error::new(ErrorKind::PermissionDenied, message).into());
        }
        let is_first = offset == STREAM_START;
        // A repeated request must not make the backup seem newer than its state.
        if is_first && self.backup.is_new(transfer).await? {
            self.note_backup(BackupStep::Begin).await?;
        }
        // The key is sent with the first part only.
        let authority = authority.filter(|_| is_first);
        let now = self.consensus.reports().wall_time();
        let part = self.backup.read(self.state.clone(), authority, now, (transfer, offset)).await;
        if is_first {
            self.note_backup(BackupStep::Seal).await?;
            self.node_tracker.lock().stripes.skip_reserved();
        }
        let (part, confirmation) = part?;
        // The client requests the empty part at the end when the backup is on its disk.
        if let Some(step) = confirmation.filter(|_| part.bytes.is_empty()) {
            self.note_backup(step).await?;
        }
        Ok(part)
    }

    async fn note_backup(&self, step: BackupStep) -> Result<(), MetaFault> {
        // Full disks must not prevent a backup.
        if self.consensus.is_disk_short() {
            return Ok(());
        }
        self.proposer.propose_own(FeatureOp::Maintenance(MaintenanceOp::Backup(step)).into()).await.map(drop)
    }
}
