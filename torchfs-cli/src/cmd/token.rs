//! `torchfs token`: creates, lists and revokes tokens.

use super::paths::{PatternScope, RemotePaths, no_directory};
use super::{connect, program, stat_if_exists};
use crate::args::{GlobalArgs, RemotePath, TokenAction, TokenArgs, TokenCreateArgs, TokenRole};
use crate::exit::{CommandError, CommandResult};
use crate::output::{self, json, printable, shell_quoted, short_time_text, table};
use crate::progress::ProgressDisplay;
use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use torchfs_core::admin::{self, TokenOptions};
use torchfs_core::{Client, Progress};
use torchfs_protocol::meta::{Attr, FileKind};
use torchfs_protocol::rpc::is_loopback;
use torchfs_protocol::security::{ClientAccess, TokenGrant};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// How long the tokens in the lines of `torchfs up` and `torchfs meta add` can be used.
pub const TOKEN_LIFETIME: Duration = DAY.saturating_mul(30);

/// What users of a mount need of a directory's mode.
#[derive(Clone, Copy)]
struct NeededMode {
    bits: u32,
    letters: &'static str,
    verb: &'static str,
}

const PASS: NeededMode = NeededMode { bits: 0o1, letters: "x", verb: "enter" };
const READ: NeededMode = NeededMode { bits: 0o5, letters: "rx", verb: "list" };
const READ_WRITE: NeededMode = NeededMode { bits: 0o7, letters: "rwx", verb: "create files in" };

pub async fn run(global: &GlobalArgs, args: TokenArgs) -> CommandResult {
    match args.action {
        TokenAction::Create(args) => create(global, args).await,
        TokenAction::Ls { json } => list(global, json).await,
        TokenAction::Revoke { token } => revoke(global, &token).await,
    }
}

async fn create(global: &GlobalArgs, args: TokenCreateArgs) -> CommandResult {
    let access = if args.read_only { ClientAccess::ReadOnly } else { ClientAccess::ReadWrite };
    let grant = match args.role {
        TokenRole::Client => TokenGrant::Client(access),
        _ if args.read_only => return Err(CommandError::usage("--read-only is for clients only")),
        _ if has_scope(&args) => return Err(CommandError::usage("--write and --read are for clients only")),
        TokenRole::Store => TokenGrant::Store,
        TokenRole::Meta => TokenGrant::Meta,
        TokenRole::Admin => TokenGrant::Admin,
    };
    let (client, mut options, notes) = match has_scope(&args) {
        true => Box::pin(find_scope(global, &args)).await?,
        false => (connect(global).await?, TokenOptions::default(), BTreeSet::new()),
    };
    let progress = Arc::<Progress>::default();
    let display = has_scope(&args).then(|| ProgressDisplay::start("separating", progress.clone(), global));
    if let Some(name) = args.name {
        options = options.name(name);
    }
    let token = admin::create_token_with(&client, grant, DAY * args.days, &options.progress(progress.clone())).await?;
    drop(display);
    print_result!("{token}")?;
    if !global.quiet {
        if let bytes @ 1.. = progress.bytes.load(Relaxed) {
            note!("stored {} of the scope again, apart from the bytes of other files", output::short_size_text(bytes));
        }
        note!("{}", next_step(args.role));
        for text in notes {
            note!("{text}");
        }
        if token.metadata_addrs.iter().all(|addr| is_loopback(addr)) {
            note!(
                "this token works on this machine only, because the cluster listens at {}. For other machines, restart it \
                 with `--listen IP:PORT`, and create a new token",
                token.metadata_addrs.join(",")
            );
        }
    }
    Ok(())
}

fn has_scope(args: &TokenCreateArgs) -> bool {
    !args.write.is_empty() || !args.read.is_empty()
}

/// Finds the directories that `--write` and `--read` mean, their cluster, and the notes on their modes.
async fn find_scope(
    global: &GlobalArgs,
    args: &TokenCreateArgs,
) -> CommandResult<(Client, TokenOptions, BTreeSet<String>)> {
    let given: Vec<_> = args.write.iter().chain(&args.read).collect();
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &given).await?;
    let (mut options, mut notes) = (TokenOptions::default(), BTreeSet::new());
    for (at, pattern) in paths.iter().enumerate() {
        super::paths::check_narrow_pattern(&client, pattern, PatternScope::Existing).await?;
        let matches = client.expand_pattern(pattern, PatternScope::Existing).await;
        for path in matches.map_err(|error| CommandError::from(error).context(pattern))? {
            let Some(attr) = stat_if_exists(&client, &path).await? else { return Err(no_directory(&path)) };
            if attr.kind == FileKind::Directory && !global.quiet {
                let needed = if at < args.write.len() { READ_WRITE } else { READ };
                notes.extend(notes_on_modes(&client, path.clone(), needed).await?);
            }
            options = if at < args.write.len() { options.write(path) } else { options.read(path) };
        }
    }
    Ok((client, options, notes))
}

/// Says which modes keep other Unix users from a directory of a scope. A directory that was given to a user or opened to
/// a group counts as prepared.
async fn notes_on_modes(client: &Client, mut path: RemotePath, mut needed: NeededMode) -> CommandResult<Vec<String>> {
    let mut notes = Vec::new();
    loop {
        let Attr { uid, mode, .. } = client.stat(path.bytes()).await?;
        let is_given = |bits: u32| bits & needed.bits == needed.bits;
        if [0, client.owner().0].contains(&uid) && !is_given(mode >> 3) && !is_given(mode) {
            let command = format!("{} chmod a+{} {}", program(), needed.letters, shell_quoted(path.bytes()));
            notes.push(format!(
                "on a mount, only user {uid} and root can {} {path}, which has mode {mode:o}. For other users: {command}",
                needed.verb
            ));
        }
        if path.bytes() == b"/" {
            return Ok(notes);
        }
        (path, needed) = (path.parent(), PASS);
    }
}

fn next_step(role: TokenRole) -> &'static str {
    match role {
        TokenRole::Store => "on the new machine: torchfs store --join TOKEN --listen 0.0.0.0:7200 --data DIR",
        TokenRole::Meta => "on the new machine: torchfs meta --join TOKEN with its --id, --listen and --data",
        TokenRole::Client | TokenRole::Admin => "on the other machine: torchfs connect TOKEN",
    }
}

async fn revoke(global: &GlobalArgs, id_or_name: &str) -> CommandResult {
    let client = connect(global).await?;
    let id = match admin::token_id_in(id_or_name) {
        Some(id) => id,
        None => admin::tokens(&client).await?.named(id_or_name)?,
    };
    Ok(admin::revoke_token(&client, id).await?)
}

async fn list(global: &GlobalArgs, as_json: bool) -> CommandResult {
    let list = admin::tokens(&connect(global).await?).await?;
    if as_json {
        return Ok(json::print(&json::tokens(&list))?);
    }
    let mut out = output::stdout();
    let mut rows = table(&["token", "for", "created", "expires", "used", "last used", "name", "scope"], "<<<<><<<");
    for token in &list.tokens {
        let (holder, expires) = match list.node_of(token.id) {
            // No other machine can use it.
            Some(node) => (format!("storage node {node}"), String::new()),
            None => (token.grant.to_string(), short_time_text(token.expires)),
        };
        let description = list.description(token.id).cloned().unwrap_or_default();
        rows.add_row([
            token.id.to_string(),
            holder,
            short_time_text(token.created),
            expires,
            token.uses.to_string(),
            token.last_used.map(short_time_text).unwrap_or_default(),
            printable(description.name.as_deref().unwrap_or_default().as_bytes()),
            description.scope.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
        ]);
    }
    output::write_table(&mut out, &rows)?;
    for id in &list.revoked {
        writeln!(out, "{id} revoked")?;
    }
    Ok(out.flush()?)
}
