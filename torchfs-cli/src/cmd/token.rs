//! `torchfs token`: creates, lists and revokes tokens.

use super::connect;
use crate::args::{GlobalArgs, TokenAction, TokenArgs, TokenCreateArgs, TokenRole};
use crate::exit::{CommandError, CommandResult};
use crate::output::{self, json, short_time_text, table};
use std::io::Write;
use std::time::Duration;
use torchfs_core::admin;
use torchfs_core::rpc::is_loopback;
use torchfs_core::security::{ClientAccess, TokenGrant};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long the tokens in the lines of `torchfs up` and `torchfs meta add` can be used.
pub const TOKEN_LIFETIME: Duration = DAY.saturating_mul(30);

pub async fn run(global: &GlobalArgs, args: TokenArgs) -> CommandResult {
    match args.action {
        TokenAction::Create(args) => create(global, args).await,
        TokenAction::Ls { json } => list(global, json).await,
        TokenAction::Revoke { id } => Ok(admin::revoke_token(&connect(global).await?, id).await?),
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
    let token = admin::create_token(&connect(global).await?, grant, DAY * args.days).await?;
    print_result!("{token}")?;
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

fn next_step(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Store => "on the new machine: torchfs store --join TOKEN --listen 0.0.0.0:7200 --data DIR",
        TokenRole::Meta => "on the new machine: torchfs meta --join TOKEN with its --id, --listen and --data",
        TokenRole::Client | TokenRole::Admin => "on the other machine: torchfs connect TOKEN",
    }
}

async fn list(global: &GlobalArgs, as_json: bool) -> CommandResult {
    let list = admin::tokens(&connect(global).await?).await?;
    if as_json {
        return Ok(json::print(&json::tokens(&list))?);
    }
    let mut out = output::stdout();
    let mut rows = table(&["token", "for", "created", "expires", "used", "last used"], "<<<<><");
    for token in &list.tokens {
        let (holder, expires) = match list.node_of(token.id) {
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
    for id in &list.revoked {
        writeln!(out, "{id} revoked")?;
    }
    Ok(out.flush()?)
}
