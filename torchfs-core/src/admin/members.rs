//! Lists and changes the Raft membership of the metadata nodes, and confirms a restored backup.
//!
//! The leader carries out each request. A new node joins as a learner, and becomes a voter when it has caught up. After
//! a restore, storage nodes delete no shards until the confirmation, because newer metadata may still need them.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::MetaId;
use crate::messages::hinted;
use torchfs_protocol::meta::{MembersReply, MembersRequest, MetaMember, MetaStore, RestoredBackup};

/// All metadata nodes, by number.
pub async fn metadata_nodes(client: &Client) -> Result<Vec<MetaMember>> {
    Ok(find(client).await?.0)
}

/// Adds a metadata node at `HOST:PORT`, and returns the number with which it has to be started. It votes when it has
/// caught up.
pub async fn add_metadata_node(client: &Client, addr: &str) -> Result<MetaId> {
    match change_members(client, MembersRequest::Add(addr.to_owned())).await? {
        MembersReply::Added(id) => Ok(id),
        other => Err(unexpected(&other)),
    }
}

/// Removes a metadata node for good.
///
/// # Errors
/// `NotFound` if there is no such node.
pub async fn remove_metadata_node(client: &Client, id: MetaId) -> Result<()> {
    if !metadata_nodes(client).await?.iter().any(|member| member.status.id == id) {
        let error = Error::new(ErrorKind::NotFound, format!("there is no metadata node {id}"));
        return Err(hinted(error, "`torchfs meta ls` lists the metadata nodes"));
    }
    change_members(client, MembersRequest::Remove(id)).await.map(drop)
}

/// What `torchfs_meta::backup::save` reads a backup from. That crate has the format of backups.
pub fn backup_source(client: &Client) -> &dyn MetaStore {
    &**client.meta().store()
}

/// Lets storage nodes delete shards again after a restore. Returns the backup, if its restore was not confirmed before.
pub async fn confirm_restore(client: &Client) -> Result<Option<RestoredBackup>> {
    let (_, restored) = find(client).await?;
    change_members(client, MembersRequest::ConfirmRestore).await?;
    Ok(restored)
}

/// The members, and the backup whose restore is not confirmed yet.
pub(super) async fn find(client: &Client) -> Result<(Vec<MetaMember>, Option<RestoredBackup>)> {
    match change_members(client, MembersRequest::List).await? {
        MembersReply::Members { members, restored } => Ok((members, restored)),
        other => Err(unexpected(&other)),
    }
}

async fn change_members(client: &Client, request: MembersRequest) -> Result<MembersReply> {
    client.home().bind(client.meta().store().change_members(request)).await
}

fn unexpected(reply: &MembersReply) -> Error {
    Error::new(ErrorKind::Protocol, format!("the metadata leader responded with {reply:?}"))
}
