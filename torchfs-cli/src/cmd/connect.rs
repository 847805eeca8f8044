//! `torchfs connect`: gets access to a cluster, chooses the default cluster, and lists the known ones.

use super::clusters::{metas, start, unreachable_hint};
use super::{cannot_connect, load_secret};
use crate::args::{ConnectArgs, ConnectTarget, GlobalArgs};
use crate::exit::{CommandError, CommandResult};
use crate::output::{self, json, table};
use futures::future::join_all;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::{Client, admin, config};
use torchfs_protocol::rpc;
use torchfs_protocol::security::{ClientAccess, ClusterContext, JoinToken, Keyring, KnownCluster, Role};

/// A secret is first used right after the nodes of a new cluster were started, which still have to elect a leader.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

pub async fn run(global: &GlobalArgs, args: ConnectArgs) -> CommandResult {
    let keyring = Keyring::of_user()?;
    if let Some(file) = &args.admin_secret {
        return join_with_secret(global, &keyring, file).await;
    }
    match (args.target, args.default, args.forget) {
        (Some(ConnectTarget::Token(token)), ..) => join(global, &keyring, token).await,
        (Some(ConnectTarget::Addresses(addrs)), ..) => choose(global, &keyring, addrs).await,
        (None, Some(addr), _) => {
            keyring.make_default(&config::known_cluster(&keyring, &addr)?)?;
            say_default(global, &keyring)
        }
        (None, None, Some(addr)) => Ok(keyring.forget(config::known_cluster(&keyring, &addr)?.cluster)?),
        (None, None, None) => list(&keyring, args.json).await,
    }
}

async fn join(global: &GlobalArgs, keyring: &Keyring, token: Box<JoinToken>) -> CommandResult {
    // The token decides what the client may do.
    let (credentials, _) = rpc::join(&token, Role::Client(ClientAccess::ReadWrite)).await?;
    let known = KnownCluster { credentials, metadata_addrs: token.metadata_addrs };
    save(global, keyring, &known).await?;
    if known.credentials.is_scoped() && !global.quiet {
        // The credentials are saved, so the command has succeeded.
        match Box::pin(find_scope(global, keyring, &known)).await {
            Ok(scope) => note!("this user can use only the directories of the token: {scope}"),
            Err(error) => note!("this user can use only some directories, which `torchfs token ls` shows: {error}"),
        }
    }
    Ok(())
}

async fn join_with_secret(global: &GlobalArgs, keyring: &Keyring, file: &Path) -> CommandResult {
    let secret = load_secret("--admin-secret", file)?;
    let hint = "a secret does not name its cluster: list the metadata nodes with --meta HOST:PORT,...";
    let metadata_addrs = metas(global).map_err(|failure| failure.hint(hint))?;
    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        match rpc::join_with_secret(&metadata_addrs, &secret, Role::Admin).await {
            Ok((credentials, _)) => return save(global, keyring, &KnownCluster { credentials, metadata_addrs }).await,
            Err(error) if !error.kind().is_transient() => return Err(error.into()),
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            Err(error) => return Err(CommandError::from(error).hint(unreachable_hint(global))),
        }
    }
}

/// Saves the credentials. Running mounts and agents use them when this returns.
async fn save(global: &GlobalArgs, keyring: &Keyring, known: &KnownCluster) -> CommandResult {
    let path = keyring.save(known)?;
    let subject = known.credentials.subject();
    remark!(global, "connected to cluster {} as {}; credentials in {}", subject.cluster, subject.role, path.display());
    let (mounts, agents) =
        tokio::join!(torchfs_fuse::reload_credentials(&known.metadata_addrs), super::agent::reload_credentials());
    // They read the keyring by themselves within some seconds.
    if mounts.is_err() || agents.is_err() {
        tracing::debug!("cannot tell all mounts and agents of the new credentials");
    }
    Ok(())
}

/// Asks the cluster for the scope of the credentials.
async fn find_scope(global: &GlobalArgs, keyring: &Keyring, known: &KnownCluster) -> torchfs_core::Result<String> {
    let client = Client::builder().metadata_addrs(&known.metadata_addrs).keyring(keyring.clone());
    let client = client.encryption(global.encryption).unlisted().connect().await?;
    let tokens = admin::tokens(&client).await?;
    let description = tokens.description(known.credentials.subject().token);
    let scope: Vec<String> = description.iter().flat_map(|found| &found.scope).map(ToString::to_string).collect();
    Ok(if scope.is_empty() { "none".to_owned() } else { scope.join(", ") })
}

/// Makes the cluster at these addresses the default, with the addresses as given.
async fn choose(global: &GlobalArgs, keyring: &Keyring, addrs: Vec<String>) -> CommandResult {
    let global = GlobalArgs { meta: addrs, ..global.clone() };
    let chosen = config::make_default(keyring, metas(&global)?, global.encryption).await;
    chosen.map_err(|error| cannot_connect(&global, error))?;
    say_default(&global, keyring)
}

/// Says which cluster is the default now.
fn say_default(global: &GlobalArgs, keyring: &Keyring) -> CommandResult {
    let Some(default) = keyring.contexts()?.into_iter().next().filter(|_| !global.quiet) else { return Ok(()) };
    note!("cluster {} at {} is the default now{}", default.cluster, default.metadata_addrs.join(","), start(&default));
    let shell = config::named_addrs(&[]);
    if !shell.is_empty() && shell != default.metadata_addrs {
        note!("  hint: this shell uses another one until you `unset TORCHFS_META`");
    }
    Ok(())
}

async fn list(keyring: &Keyring, as_json: bool) -> CommandResult {
    let contexts = keyring.contexts()?;
    let states = join_all(contexts.iter().map(reachability)).await;
    if as_json {
        let rows = contexts.iter().zip(states).enumerate();
        let rows: Vec<_> = rows.map(|(at, (known, state))| json::context(known, at == 0, state.json())).collect();
        return Ok(json::print(&rows)?);
    }
    if contexts.is_empty() {
        return Ok(writeln!(std::io::stdout(), "no cluster is known; `torchfs connect --help` shows how to add one")?);
    }
    let mut rows = table(&["", "metadata nodes", "state", "as", "cluster"], "<<<<<");
    for (at, (context, state)) in contexts.iter().zip(states).enumerate() {
        let role = context.role.map_or("anyone, without TLS".to_owned(), |role| role.to_string());
        let mark = if at == 0 { "default" } else { "" };
        let addrs = context.metadata_addrs.join(",");
        rows.add_row([mark.to_owned(), addrs, state.text().to_owned(), role, context.cluster.to_string()]);
    }
    Ok(output::print_table(&rows)?)
}

async fn reachability(context: &ClusterContext) -> ClusterReachability {
    match config::answers(context).await {
        true => ClusterReachability::Reachable,
        false if context.is_stopped => ClusterReachability::Stopped,
        false => ClusterReachability::Unreachable,
    }
}

/// Whether a metadata node of a cluster responds.
#[derive(Clone, Copy)]
enum ClusterReachability {
    Reachable,
    Stopped,
    Unreachable,
}

impl ClusterReachability {
    fn text(self) -> &'static str {
        match self {
            Self::Reachable => "reachable",
            Self::Stopped => "stopped",
            Self::Unreachable => "unreachable",
        }
    }

    /// Scripts compare these values.
    fn json(self) -> &'static str {
        match self {
            Self::Reachable => "answers",
            Self::Stopped => "stopped",
            Self::Unreachable => "no answer",
        }
    }
}
