//! `torchfs connect`: gets access to a cluster, chooses the default cluster, and lists the known ones.

use super::clusters::{metas, start};
use super::{cannot_connect, connect};
use crate::args::{ConnectArgs, ConnectTarget, GlobalArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{self, json, table};
use futures::future::join_all;
use std::io::Write;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::rpc::{self, Endpoint, authority_at};
use torchfs_core::security::{
    AuthorityFingerprint, ClientAccess, ClusterContext, JoinToken, Keyring, KnownCluster, Role,
};
use torchfs_core::{ErrorKind, config};

/// Deadline for the answer of a cluster in the list.
const DEADLINE: Duration = Duration::from_secs(2);

pub async fn run(global: &GlobalArgs, args: ConnectArgs) -> CommandResult {
    let keyring = Keyring::of_user()?;
    match (args.target, args.default, args.forget) {
        (Some(ConnectTarget::Token(token)), ..) => join(global, &keyring, token).await,
        (Some(ConnectTarget::Addresses(addrs)), ..) => choose(global, &keyring, addrs).await,
        (None, Some(addr), _) => {
            keyring.make_default(&find(&keyring, &addr)?)?;
            say_default(global, &keyring)
        }
        (None, None, Some(addr)) => Ok(keyring.forget(find(&keyring, &addr)?.cluster)?),
        (None, None, None) => list(&keyring, args.json).await,
    }
}

async fn join(global: &GlobalArgs, keyring: &Keyring, token: Box<JoinToken>) -> CommandResult {
    // The token decides what the client may do.
    let (credentials, _) = rpc::join(&token, Role::Client(ClientAccess::ReadWrite)).await?;
    let known = KnownCluster { credentials, metadata_addrs: token.metadata_addrs };
    let path = keyring.save(&known)?;
    if !global.quiet {
        let subject = known.credentials.subject();
        note!("connected to cluster {} as {}; credentials in {}", subject.cluster, subject.role, path.display());
    }
    Ok(())
}

/// Makes the cluster at these addresses the default, with the addresses as given.
async fn choose(global: &GlobalArgs, keyring: &Keyring, addrs: Vec<String>) -> CommandResult {
    let global = GlobalArgs { meta: addrs, ..global.clone() };
    let metadata_addrs = metas(&global)?;
    let endpoint = Endpoint::of_client(&metadata_addrs, keyring, global.encryption).await;
    let authority = endpoint.map_err(|error| cannot_connect(&global, error))?.authority();
    let client = connect(&global).await?;
    // The first answer shows that the credentials are valid.
    let space = client.fs_stat().await;
    space.map_err(|error| cannot_connect(&global, error))?;
    let is_here = |known: &KnownCluster| {
        authority.is_some_and(|found| found == AuthorityFingerprint::of(known.credentials.authority().current()))
    };
    match keyring.clusters()?.into_iter().find(is_here) {
        Some(known) => drop(keyring.save(&KnownCluster { metadata_addrs, ..known })?),
        None => keyring.save_plain(client.status().await?.cluster, &metadata_addrs)?,
    }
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

/// The known cluster with a metadata node at this address.
fn find(keyring: &Keyring, addr: &str) -> CommandResult<ClusterContext> {
    let is_here = |context: &ClusterContext| {
        context.metadata_addrs.iter().any(|known| known == addr) || context.metadata_addrs.join(",") == addr
    };
    keyring.contexts()?.into_iter().find(is_here).ok_or_else(|| {
        let message = format!("this user knows no cluster at {addr}");
        let hint = "`torchfs connect --list` lists the known clusters, and `torchfs connect HOST:PORT,...` adds one";
        CommandError::new(Exit::NotFound, message).hint(hint)
    })
}

async fn list(keyring: &Keyring, as_json: bool) -> CommandResult {
    let contexts = keyring.contexts()?;
    let states = join_all(contexts.iter().map(state)).await;
    if as_json {
        let rows = contexts.iter().zip(states).enumerate();
        let rows: Vec<_> = rows.map(|(at, (known, state))| json::ContextJson::new(known, at == 0, state)).collect();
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
        rows.add_row([mark.to_owned(), addrs, state.to_owned(), role, context.cluster.to_string()]);
    }
    Ok(output::print_table(&rows)?)
}

/// Whether a metadata node of the cluster answers.
async fn state(context: &ClusterContext) -> &'static str {
    let answers = context.metadata_addrs.iter().map(async |addr| {
        // The lookup of a name has its own deadline, and its failure is the next call's too.
        drop(rpc::resolve(addr).await);
        // A cluster without TLS answers that it has no authority.
        let answer = timeout(DEADLINE, authority_at(addr)).await;
        answer.is_ok_and(|answer| answer.map_or_else(|error| error.kind() == ErrorKind::Protocol, |_| true))
    });
    match join_all(answers).await.contains(&true) {
        true => "answers",
        false if context.is_stopped => "stopped",
        false => "no answer",
    }
}
