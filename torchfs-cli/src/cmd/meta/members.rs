//! `torchfs meta ls`, `add` and `remove`: the members of the metadata cluster.

use crate::args::GlobalArgs;
use crate::cmd::token::create_token;
use crate::cmd::{connect, endpoint};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, count_text, json, printable, table};
use serde::Serialize;
use std::io::Write;
use torchfs_core::meta::{MembersReply, MembersRequest, MetaMember, RestoredBackup};
use torchfs_core::security::TokenGrant;
use torchfs_core::text::shell_quoted;
use torchfs_core::{Client, Error, ErrorKind, MetaId, Result};

/// Days until the token of a new metadata node can no longer be used.
const TOKEN_DAYS: u32 = 30;

/// An element of `meta ls --json`.
#[derive(Debug, Serialize)]
struct MetaMemberJson {
    id: u64,
    addr: String,
    /// `leader`, `voter` or `learner`.
    role: &'static str,
    /// Log entries that the node does not have yet; null if that is unknown.
    entries_behind: Option<u64>,
    /// `up`, `joining`, `outdated` or `down`.
    state: String,
}

impl From<MetaMember> for MetaMemberJson {
    fn from(MetaMember { status, is_voter, entries_behind }: MetaMember) -> Self {
        let role = match status.state.as_str() {
            "leader" => "leader",
            _ if is_voter => "voter",
            _ => "learner",
        };
        let is_up = matches!(status.state.as_str(), "leader" | "follower" | "learner");
        let state = if is_up { "up".to_owned() } else { status.state };
        MetaMemberJson { id: status.id.0, addr: status.addr, role, entries_behind, state }
    }
}

/// The members, and the backup whose restore is not confirmed yet.
pub async fn find(client: &Client) -> Result<(Vec<MetaMember>, Option<RestoredBackup>)> {
    match client.meta().store().change_members(MembersRequest::List).await? {
        MembersReply::Members { members, restored } => Ok((members, restored)),
        other => Err(unexpected(&other)),
    }
}

fn unexpected(reply: &MembersReply) -> Error {
    Error::new(ErrorKind::Protocol, format!("the metadata leader answered with {reply:?}"))
}

pub async fn list(global: &GlobalArgs, is_json: bool) -> CommandResult {
    let client = connect(global).await?;
    let members = find(&client).await?.0.into_iter().map(MetaMemberJson::from);
    let mut out = output::stdout();
    if is_json {
        json::write(&mut out, &members.collect::<Vec<_>>())?;
        return Ok(out.flush()?);
    }
    let mut nodes = table(&["node", "address", "role", "state", "entries behind"], "><<<>");
    for node in members {
        let behind = node.entries_behind.map_or("?".to_owned(), count_text);
        nodes.add_row([node.id.to_string(), printable(node.addr.as_bytes()), node.role.into(), node.state, behind]);
    }
    output::write_table(&mut out, &nodes)?;
    Ok(out.flush()?)
}

pub async fn add(global: &GlobalArgs, addr: &str) -> CommandResult {
    crate::args::address(addr).map_err(CommandError::usage)?;
    let client = connect(global).await?;
    let id = match client.meta().store().change_members(MembersRequest::Add(addr.to_owned())).await? {
        MembersReply::Added(id) => id,
        other => return Err(unexpected(&other).into()),
    };
    // The new node needs the others to start.
    let access = match endpoint(global).await?.authority() {
        Some(authority) => {
            let token = create_token(&client, authority, TokenGrant::Meta, TOKEN_DAYS).await?;
            format!("--join {}", shell_quoted(token.to_string()))
        }
        None => {
            let others = find(&client).await?.0.into_iter().map(|member| member.status);
            let others: Vec<String> = others.filter(|node| node.id != id).map(|node| node.addr).collect();
            format!("--insecure --meta {}", shell_quoted(others.join(",")))
        }
    };
    if !global.quiet {
        note!("run this on the new machine, with an empty directory for DIR; `torchfs meta ls` shows when it votes:");
    }
    println!("torchfs meta --id {id} --listen {} --data DIR {access}", shell_quoted(addr));
    Ok(())
}

pub async fn remove(global: &GlobalArgs, id: u64) -> CommandResult {
    let (client, id) = (connect(global).await?, MetaId(id));
    let is_member = find(&client).await?.0.iter().any(|member| member.status.id == id);
    if !is_member {
        let failure = CommandError::new(Exit::NotFound, format!("there is no metadata node {id}"));
        return Err(failure.hint("`torchfs meta ls` lists the metadata nodes"));
    }
    client.meta().store().change_members(MembersRequest::Remove(id)).await?;
    Ok(())
}
