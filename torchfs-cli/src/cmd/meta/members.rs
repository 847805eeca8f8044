//! `torchfs meta ls` and `add`: the members of the metadata cluster.

use crate::args::GlobalArgs;
use crate::cmd::token::TOKEN_LIFETIME;
use crate::cmd::{connect, endpoint};
use crate::exit::{CommandError, CommandResult};
use crate::output::{self, count_text, json, printable, table};
use serde::Serialize;
use torchfs_core::admin;
use torchfs_protocol::meta::MetaMember;
use torchfs_protocol::security::TokenGrant;
use torchfs_protocol::text::shell_quoted;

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

pub async fn list(global: &GlobalArgs, is_json: bool) -> CommandResult {
    let members = admin::metadata_nodes(&connect(global).await?).await?.into_iter().map(MetaMemberJson::from);
    if is_json {
        return Ok(json::print(&members.collect::<Vec<_>>())?);
    }
    let mut nodes = table(&["node", "address", "role", "state", "entries behind"], "><<<>");
    for node in members {
        let behind = node.entries_behind.map_or("?".to_owned(), count_text);
        nodes.add_row([node.id.to_string(), printable(node.addr.as_bytes()), node.role.into(), node.state, behind]);
    }
    Ok(output::print_table(&nodes)?)
}

pub async fn add(global: &GlobalArgs, addr: &str) -> CommandResult {
    crate::args::address(addr).map_err(CommandError::usage)?;
    let client = connect(global).await?;
    let id = admin::add_metadata_node(&client, addr).await?;
    // The new node needs the others to start.
    let access = match endpoint(global).await?.uses_tls() {
        true => {
            let token = admin::create_token(&client, TokenGrant::Meta, TOKEN_LIFETIME).await?;
            format!("--join {}", shell_quoted(token.to_string()))
        }
        false => {
            let others = admin::metadata_nodes(&client).await?.into_iter().map(|member| member.status);
            let others: Vec<String> = others.filter(|node| node.id != id).map(|node| node.addr).collect();
            format!("--insecure --meta {}", shell_quoted(others.join(",")))
        }
    };
    remark!(
        global,
        "run this on the new machine, with an empty directory for DIR; `torchfs meta ls` shows when it votes:"
    );
    Ok(print_result!("torchfs meta --id {id} --listen {} --data DIR {access}", shell_quoted(addr))?)
}
