//! `torchfs meta`: runs a metadata node until a signal arrives, or administers the metadata nodes.

mod authority;
mod backup;
mod members;

use super::listen::listen;
use super::{connect, load_secret, make_files_private, metrics, readiness};
use crate::args::{GlobalArgs, MetaAction, MetaArgs, MetaNodeArgs};
use crate::exit::{CommandError, CommandResult};
use crate::signal::StopSignals;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, lookup_host};
use tokio::time::Instant;
use torchfs_core::{Context, Error, ErrorKind, IoContext, MetaId, admin};
use torchfs_meta::{MetaConfig, MetaNode, MetaSettings};
use torchfs_protocol::security::JoinSecrets;

/// Delay before a new cluster forms. Running mounts and storage nodes reconnect within this time.
const FOUNDING_DELAY: Duration = Duration::from_secs(1);

/// A node that fails again within this time is not restarted.
const RESTART_INTERVAL: Duration = Duration::from_secs(60);

pub async fn run(global: &GlobalArgs, args: MetaArgs, stop: &mut StopSignals) -> CommandResult {
    match args {
        MetaArgs { action: Some(action), .. } => stop.or_interrupted(administer(global, action)).await,
        MetaArgs { node: Some(node), .. } => serve(global, node, stop).await,
        MetaArgs { .. } => Err(CommandError::usage("a metadata node needs --id, --listen and --data")),
    }
}

async fn administer(global: &GlobalArgs, action: MetaAction) -> CommandResult {
    match action {
        MetaAction::Ls { json } => members::list(global, json).await,
        MetaAction::Add { addr } => members::add(global, &addr).await,
        MetaAction::Remove { node } => Ok(admin::remove_metadata_node(&connect(global).await?, MetaId(node)).await?),
        MetaAction::Backup { file } => backup::save(global, &file).await,
        MetaAction::Restore { file, data } => backup::restore(global, file, data).await,
        MetaAction::ConfirmRestore => backup::confirm(global).await,
    }
}

async fn serve(global: &GlobalArgs, args: MetaNodeArgs, stop: &mut StopSignals) -> CommandResult {
    make_files_private();
    if let Some(addr) = &args.metrics {
        metrics::serve(addr).await?;
    }
    let (id, secrets) = (args.own_id().map_err(CommandError::usage)?, load_secrets(&args)?);
    if let Some(peers) = args.peers.as_ref().filter(|peers| !peers.contains_key(&id)) {
        let known: Vec<String> = peers.keys().map(ToString::to_string).collect();
        let message = format!("--id {id} is not one of --peers ({})", known.join(", "));
        return Err(CommandError::usage(message).hint("--peers must list all metadata nodes, including this one"));
    }
    warn_of_unknown_hosts(&args).await;
    let listener = listen("--listen", &args.listen).await?.into_std().io(|| "listen")?;
    let clone_listener = || listener.try_clone().and_then(TcpListener::from_std).io(|| "listen");
    let (repair_after, format_level) = (args.repair_after.0, args.format_level);
    let mut config = MetaConfig {
        id,
        authority: None,
        peers: args.peers.clone().unwrap_or_default(),
        data: args.data.clone(),
        profile: args.ec,
        accept_damage: args.accept_damage,
        is_insecure: args.insecure,
        encryption: global.encryption,
    };
    let obtaining = Box::pin(authority::obtain(global, &args, &config, secrets.admin.as_ref(), clone_listener()?));
    let Some(authority) = stop.before(obtaining).await else { return Ok(()) };
    config.authority = authority?.map(Arc::new);
    let settings =
        MetaSettings { founding_delay: FOUNDING_DELAY, repair_after, format_level, ..MetaSettings::default() };
    let mut restarted: Option<Instant> = None;
    loop {
        metrics::set_waiting_for(Some("starting".to_owned()));
        let starting = MetaNode::start_with_secrets(config.clone(), settings, secrets.clone(), clone_listener()?);
        let Some(started) = stop.before(Box::pin(starting)).await else {
            return Ok(());
        };
        if started.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) && config.peers.is_empty() {
            let asked = Box::pin(authority::find_peers(global, &args, &config));
            let Some(peers) = stop.before(asked).await else { return Ok(()) };
            config.peers = peers?;
            continue;
        }
        let node = started.context(|| format!("start metadata node {id}")).map_err(|error| explain(error, &config))?;
        tracing::info!("metadata node {id} serves on {}", node.addr());
        authority::save_current_credentials(&config, &node);
        let ended = tokio::select! {
            ended = node.wait() => ended,
            () = authority::save_new_credentials(&config, &node) => Ok(()),
            never = Box::pin(super::compact::run_daily(async || {
                let found = authority::client_for_compaction(&config, &node).await;
                found.inspect_err(|error| tracing::warn!(%error, "cannot connect for the daily compaction")).ok()?
            })) => match never {},
            never = readiness::report(args.metrics.as_deref(), || node.waiting_for()) => match never {},
            () = stop.next() => {
                metrics::set_waiting_for(Some("stopping".to_owned()));
                let stopping = async {
                    node.hand_over().await;
                    node.shutdown().await;
                };
                stop.before(stopping).await;
                return Ok(());
            }
        };
        let Err(error) = ended else { return Ok(()) };
        // A restart can help: it moves damaged data away and has reserved space for a full disk.
        let may_help = matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Corrupt);
        if !may_help || restarted.is_some_and(|at| at.elapsed() < RESTART_INTERVAL) {
            return Err(explain(error, &config));
        }
        tracing::error!("{error}; the node starts again");
        metrics::set_waiting_for(Some(error.to_string()));
        restarted = Some(Instant::now());
        if stop.before(node.shutdown()).await.is_none() {
            return Ok(());
        }
    }
}

fn load_secrets(args: &MetaNodeArgs) -> CommandResult<JoinSecrets> {
    let admin = args.admin_secret.as_deref().map(|file| load_secret("--admin-secret", file)).transpose()?;
    let store = args.store_secret.as_deref().map(|file| load_secret("--store-secret", file)).transpose()?;
    if admin.is_some() && admin == store {
        let failure = CommandError::usage("--admin-secret and --store-secret have the same secret");
        return Err(failure.hint("use two: otherwise each storage node could become an administrator"));
    }
    Ok(JoinSecrets { admin, store })
}

fn explain(error: Error, config: &MetaConfig) -> CommandError {
    let is_full = error.kind() == ErrorKind::NoSpace;
    let failure = CommandError::from(error);
    if !is_full {
        return failure;
    }
    let data = config.data.display();
    failure.hint(format!("free space on the disk of {data} or enlarge it, then start the node again"))
}

/// Only warns: a host name may resolve later, when that machine is up. A misspelt one never does.
async fn warn_of_unknown_hosts(args: &MetaNodeArgs) {
    for (id, addr) in args.peers.iter().flatten() {
        if let Err(error) = lookup_host(addr).await {
            tracing::warn!("the address {addr} of metadata node {id} cannot be resolved now: {error}");
        }
    }
}
