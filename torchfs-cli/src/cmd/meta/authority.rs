//! The first start of a metadata node: passes its flags to [`bootstrap`], prints the lines with which the other nodes join,
//! and saves credentials for its user.

use crate::args::{GlobalArgs, MetaNodeArgs, Peers};
use crate::cmd::clusters::given_metas;
use crate::cmd::metrics::set_waiting_for;
use crate::exit::{CommandError, CommandResult};
use std::io::IsTerminal;
use tokio::net::TcpListener;
use torchfs_core::{Client, Error, Result};
use torchfs_meta::bootstrap::{self, ObtainedAuthority};
use torchfs_meta::{MetaConfig, MetaNode, authority};
use torchfs_protocol::private_dir;
use torchfs_protocol::security::{CertificateAuthority, JoinSecret, Keyring, KnownCluster};
use torchfs_protocol::text::shell_quoted;

/// Returns the authority of a new node; `None` if the cluster uses no certificates, or if the data directory has it.
pub async fn obtain(
    global: &GlobalArgs,
    args: &MetaNodeArgs,
    config: &MetaConfig,
    secret: Option<&JoinSecret>,
    listener: TcpListener,
) -> CommandResult<Option<CertificateAuthority>> {
    if !bootstrap::needs_authority(config)? {
        return Ok(None);
    }
    let others = others(global, args, config)?;
    let addrs = args.peers.as_ref().map_or_else(|| others.clone(), |peers| peers.values().cloned().collect());
    let waiting = "this node is new, and waits for the certificate authority";
    set_waiting_for(Some(waiting.to_owned()));
    if let (Some(secret), None) = (secret, &args.join) {
        let on_wait = |error: &Error| set_waiting_for(Some(format!("{waiting}: {error}")));
        let obtaining = bootstrap::obtain_authority_with_secret(config, secret, &others, &listener, on_wait);
        let authority = Box::pin(obtaining).await?;
        save_credentials(addrs, &authority);
        return Ok(Some(authority));
    }
    let Some(obtained) = bootstrap::obtain_authority(config, args.join.as_ref(), &others).await? else {
        return Ok(None);
    };
    if !obtained.founding_tokens.is_empty()
        && let Err(error) = show_join_lines(&obtained.authority, &join_lines(&obtained, &config.peers))
    {
        tracing::warn!("cannot save the tokens for the other metadata nodes: {error}");
    }
    // Before the node listens, so that other nodes on this machine find the credentials.
    save_credentials(addrs, &obtained.authority);
    Ok(Some(obtained.authority))
}

/// The addresses of other nodes.
fn others(global: &GlobalArgs, args: &MetaNodeArgs, config: &MetaConfig) -> CommandResult<Vec<String>> {
    let others: Vec<String> = match (&args.peers, &args.join) {
        (Some(peers), _) => peers.iter().filter(|(id, _)| **id != config.id).map(|(_, addr)| addr.clone()).collect(),
        (None, Some(token)) if global.meta.is_empty() => token.metadata_addrs.clone(),
        (None, _) => given_metas(global).into_iter().filter(|addr| *addr != args.listen).collect(),
    };
    if others.is_empty() && args.peers.is_none() {
        let failure = CommandError::usage("a new metadata node needs --peers, or --join with a token");
        return Err(failure.hint("`torchfs meta add` prints the command for a node that joins a running cluster"));
    }
    Ok(others)
}

/// Asks a running cluster for its metadata nodes.
pub async fn find_peers(global: &GlobalArgs, args: &MetaNodeArgs, config: &MetaConfig) -> CommandResult<Peers> {
    let peers = bootstrap::find_peers(config, &others(global, args, config)?).await?;
    if peers.contains_key(&config.id) {
        return Ok(peers);
    }
    let failure = CommandError::usage(format!("the cluster has no metadata node {}", config.id));
    Err(failure.hint("add it first: torchfs meta add HOST:PORT"))
}

/// The commands with which the other metadata nodes join. They contain secrets.
fn join_lines(obtained: &ObtainedAuthority, peers: &Peers) -> String {
    let all: Vec<String> = peers.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
    let mut lines = String::new();
    for (id, token) in &obtained.founding_tokens {
        let [addr, peers, token] = [&peers[id], &all.join(","), &token.to_string()].map(shell_quoted);
        lines += &format!("  torchfs meta --id {id} --listen {addr} --peers {peers} --data DIR --join {token}\n");
    }
    lines
}

/// Prints the lines on a terminal. The output of a service ends in a log, so they go to a private file instead.
fn show_join_lines(authority: &CertificateAuthority, lines: &str) -> Result<()> {
    if std::io::stdout().is_terminal() {
        announce!("The other metadata nodes join with these lines. Each works once.\n{lines}");
        return Ok(());
    }
    let directory = Keyring::of_user()?.directory().to_owned();
    private_dir::make_private(&directory)?;
    let file = directory.join(format!("{}.join", authority.cluster()));
    private_dir::replace_file(&file, &file.with_extension("join-new"), lines.as_bytes())?;
    tracing::info!("the other metadata nodes join with the lines in {}; each works once", file.display());
    Ok(())
}

/// Waits until a cluster without TLS gets an authority, and saves credentials then. Never returns.
pub async fn save_new_credentials(config: &MetaConfig, node: &MetaNode) {
    let mut security = node.security();
    let had_authority = security.borrow().tls.is_some();
    if !had_authority && security.wait_for(|security| security.tls.is_some()).await.is_ok() {
        save_current_credentials(config, node);
    }
    std::future::pending().await
}

/// Saves credentials with the present addresses of the metadata nodes, if the cluster has an authority.
pub fn save_current_credentials(config: &MetaConfig, node: &MetaNode) {
    match authority::load(&config.data) {
        Ok(Some(authority)) => {
            save_credentials(node.consensus().members().addrs.into_values().collect(), &authority);
        }
        Ok(None) => {}
        Err(error) => tracing::warn!("cannot save credentials for this user: {error}"),
    }
}

/// A client of the node's own cluster, if that is worth compacting. The leader leaves the work to other metadata nodes.
pub async fn client_for_compaction(config: &MetaConfig, node: &MetaNode) -> Result<Option<Client>> {
    let addrs: Vec<String> = node.consensus().members().addrs.into_values().collect();
    if addrs.len() > 1 && node.leader() == Some(config.id) {
        return Ok(None);
    }
    let keyring = Keyring::at(config.data.join("compaction"));
    if let Some(authority) = authority::load(&config.data)? {
        keyring.renew(&KnownCluster::administered(&authority, addrs.clone())?)?;
    }
    let builder = Client::builder().metadata_addrs(addrs).keyring(keyring).encryption(config.encryption);
    let client = builder.without_metadata_cache().connect().await?;
    let is_worth = client.meta().overview().await?.is_worth_compacting(client.fs_stat().await?.used_bytes);
    Ok(is_worth.then_some(client))
}

/// Gives the user of this process an administrator's access. The authority on the same disk gives it anyway. Each start
/// renews the credentials. Only a new cluster becomes the default. The user of a service may have no home directory, and
/// does not need credentials.
fn save_credentials(addrs: Vec<String>, authority: &CertificateAuthority) {
    let save = || {
        let (keyring, known) = (Keyring::of_user()?, KnownCluster::administered(authority, addrs)?);
        let default = || Ok::<_, Error>(keyring.contexts()?.into_iter().next());
        let before = default()?;
        keyring.renew(&known)?;
        Ok::<_, Error>((before, default()?))
    };
    match save() {
        Ok((before, Some(now))) if before.as_ref().is_none_or(|before| before.cluster != now.cluster) => {
            let previous = before.and_then(|before| before.metadata_addrs.into_iter().next());
            let previous = previous
                .map(shell_quoted)
                .map(|addr| format!("; `torchfs connect --default {addr}` returns to the previous one"));
            let addrs = now.metadata_addrs.join(",");
            tracing::info!("commands of this user use the cluster at {addrs} now{}", previous.unwrap_or_default());
        }
        Ok(_) => {}
        Err(error) => tracing::warn!("cannot save credentials for this user: {error}"),
    }
}
