//! `torchfs token`: creates, lists and revokes tokens.

use super::{connect, endpoint};
use crate::args::{GlobalArgs, TokenAction, TokenArgs, TokenCreateArgs, TokenRole};
use crate::exit::{CommandError, CommandResult};
use crate::output::{self, json, short_time_text, table};
use std::io::Write;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use torchfs_core::meta::ClusterMap;
use torchfs_core::rpc::is_loopback;
use torchfs_core::security::{
    AuthorityFingerprint, ClientAccess, JoinToken, NewToken, SecurityOp, TokenGrant, TokenId,
};
use torchfs_core::{Client, Error, ErrorKind, NodeId};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long a new cluster may take until it can store tokens.
const FOUNDING_DEADLINE: Duration = Duration::from_secs(5);

pub async fn run(global: &GlobalArgs, args: TokenArgs) -> CommandResult {
    match args.action {
        TokenAction::Create(args) => create(global, args).await,
        TokenAction::Ls { json } => list(global, json).await,
        TokenAction::Revoke { id } => {
            Ok(connect(global).await?.meta().change_security(SecurityOp::RevokeToken(id)).await?)
        }
    }
}

async fn create(global: &GlobalArgs, args: TokenCreateArgs) -> CommandResult {
    let access = if args.read_only { ClientAccess::ReadOnly } else { ClientAccess::ReadWrite };
    let grant = match args.role {
        TokenRole::Client => TokenGrant::Client(access),
        _ if args.read_only => return Err(CommandError::usage("--read-only is for clients only")),
        TokenRole::Store => TokenGrant::Store,
        TokenRole::Meta => TokenGrant::Meta,
        TokenRole::Admin => TokenGrant::Admin,
    };
    let client = connect(global).await?;
    let Some(authority) = endpoint(global).await?.authority() else {
        return Err(CommandError::from(Error::new(ErrorKind::Unsupported, "the cluster does not use TLS yet")));
    };
    let token = create_token(&client, authority, grant, args.days).await?;
    println!("{token}");
    if !global.quiet {
        note!("{}", next_step(args.role));
        if token.metadata_addrs.iter().all(|addr| is_loopback(addr)) {
            note!(
                "this token works on this machine only, because the cluster listens at {}. For other machines, restart it \
                 with `torchfs up --data DIR --listen IP:PORT`, and create a new token",
                token.metadata_addrs.join(",")
            );
        }
    }
    Ok(())
}

/// Creates a token that can be used for some days.
pub async fn create_token(
    client: &Client,
    authority: AuthorityFingerprint,
    grant: TokenGrant,
    days: u32,
) -> CommandResult<JoinToken> {
    let (token, secret) = NewToken::generate(grant, DAY * days);
    let (id, create, begin) = (token.id, SecurityOp::CreateToken(token), Instant::now());
    // A new cluster cannot store tokens in its first second.
    while let Err(error) = client.meta().change_security(create.clone()).await {
        if error.kind() != ErrorKind::Unsupported || begin.elapsed() > FOUNDING_DEADLINE {
            return Err(error.into());
        }
        sleep(Duration::from_millis(100)).await;
    }
    // The addresses that the nodes use among each other, because other machines can reach those.
    let metadata_addrs = client.status().await?.metas.into_iter().map(|node| node.addr).collect();
    Ok(JoinToken { id, secret, authority, metadata_addrs })
}

fn next_step(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Store => "on the new machine: torchfs store --join TOKEN --listen 0.0.0.0:7200 --data DIR",
        TokenRole::Meta => "on the new machine: torchfs meta --join TOKEN with its --id, --listen and --data",
        TokenRole::Client | TokenRole::Admin => "on the other machine: torchfs connect TOKEN",
    }
}

async fn list(global: &GlobalArgs, as_json: bool) -> CommandResult {
    let client = connect(global).await?;
    let (mut state, map) = (client.meta().security().await?, client.meta().map().await?);
    state.tokens.retain(|token| token.id != TokenId::NONE);
    let mut out = output::stdout();
    if as_json {
        json::write(&mut out, &json::TokensJson::new(&state, &map))?;
        return Ok(out.flush()?);
    }
    let mut rows = table(&["token", "for", "created", "expires", "used", "last used"], "<<<<><");
    for token in &state.tokens {
        let (holder, expires) = match node_of(token.id, &map) {
            // No other machine can use it.
            Some(node) => (format!("storage node {node}"), String::new()),
            None => (token.grant.to_string(), short_time_text(token.expires)),
        };
        rows.add_row([
            token.id.to_string(),
            holder,
            short_time_text(token.created),
            expires,
            token.uses.to_string(),
            token.last_used.map(short_time_text).unwrap_or_default(),
        ]);
    }
    output::write_table(&mut out, &rows)?;
    for id in &state.revoked {
        writeln!(out, "{id} revoked")?;
    }
    Ok(out.flush()?)
}

/// The storage node that joined without a token and has this one instead.
pub fn node_of(token: TokenId, map: &ClusterMap) -> Option<NodeId> {
    map.nodes.iter().find(|node| TokenId::of_node(node.uuid) == token).map(|node| node.id)
}
