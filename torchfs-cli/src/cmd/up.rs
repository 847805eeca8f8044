//! `torchfs up`: runs a whole cluster in this process until a signal arrives.

use super::compact::run_daily;
use super::mount::RunningMount;
use super::policy::warn_if_too_few_nodes;
use super::token::TOKEN_LIFETIME;
use super::{blocking, make_files_private, metrics};
use crate::args::{GlobalArgs, UpArgs};
use crate::exit::{CommandError, CommandResult};
use crate::signal::StopSignals;
use std::fs::File;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;
use torchfs_core::cache::Cache;
use torchfs_core::{Client, Error, ErrorKind, IoContext, admin};
use torchfs_fuse::{MountOptions, clear_mountpoint, mount};
use torchfs_local::LocalCluster;
use torchfs_meta::MetaSettings;
use torchfs_protocol::rpc::PeerKind;
use torchfs_protocol::security::{ClientAccess, Encryption, Keyring, TokenGrant};
use torchfs_protocol::text::shell_quoted;

const DEFAULT_PORT: u16 = 7100;

pub async fn run(global: &GlobalArgs, args: UpArgs, stop: &mut StopSignals) -> CommandResult {
    if let Some(mountpoint) = &args.mount {
        clear_after_kill(mountpoint.clone()).await?;
        // Created before files become private, because other users may use the mount.
        std::fs::create_dir_all(mountpoint).map_err(|error| Error::io(mountpoint.display().to_string(), error))?;
    }
    make_files_private();
    if let Some(addr) = &args.metrics {
        metrics::serve(addr).await?;
    }
    let Some(started) = stop.before(Box::pin(start(&args, global.encryption))).await else { return Ok(()) };
    // The cluster counts as running as long as the mark exists.
    let (cluster, _mark) = started?;
    let outcome = tokio::select! {
        outcome = Box::pin(serve(global, &args, &cluster, stop)) => outcome,
        error = cluster.wait_for_failure() => Err(error.into()),
    };
    metrics::set_waiting_for(Some("stopping".to_owned()));
    // A second signal ends the process at once, like a crash, which is safe.
    stop.before(cluster.shutdown()).await.unwrap_or(Ok(()))?;
    outcome
}

async fn start(args: &UpArgs, encryption: Encryption) -> CommandResult<(LocalCluster, File)> {
    let settings = MetaSettings { repair_after: args.repair_after.0, ..MetaSettings::default() };
    let mut builder = LocalCluster::builder().data_dir(&args.data).meta_settings(settings);
    // An existing cluster keeps its ports.
    let port = args.port.or_else(|| (!LocalCluster::is_in(&args.data)).then_some(DEFAULT_PORT));
    builder = match args.listen {
        Some(addr) => builder.listen(addr),
        None => builder.port(port),
    };
    if let Some(metas) = args.metas {
        builder = builder.metas(metas.into());
    }
    if let Some(stores) = args.stores {
        builder = builder.stores(stores.into());
    }
    if let Some(profile) = args.ec {
        builder = builder.profile(profile);
    }
    let cluster = builder
        .insecure(args.insecure)
        .encryption(encryption)
        .start()
        .await
        .map_err(|error| start_failure(error, &args.data))?;
    let mark = save_in_keyring(&cluster).await?;
    Ok((cluster, mark))
}

/// Lets all programs of this user find the cluster and its credentials. Returns the mark of a running cluster.
async fn save_in_keyring(cluster: &LocalCluster) -> CommandResult<File> {
    let user = Keyring::of_user()?;
    let known = cluster.keyring().clusters()?.pop();
    let id = match &known {
        Some(known) => known.credentials.subject().cluster,
        None => cluster.client().await?.status().await?.cluster,
    };
    let (addrs, data) = (cluster.meta_addrs(), std::path::absolute(cluster.data_dir()));
    let data = data.io(|| cluster.data_dir().display().to_string())?;
    blocking(move || Ok(user.save_running(id, known.map(|known| known.credentials), addrs, &data)?)).await
}

fn start_failure(error: Error, data: &Path) -> CommandError {
    let in_use = error.kind() == ErrorKind::Exists;
    let failure = CommandError::from(error);
    match in_use {
        true if LocalCluster::is_in(data) => {
            let data = data.display();
            let hint = format!("the cluster in {data} may already be running; if not, choose other ports with --port");
            failure.hint(hint)
        }
        true => failure.hint("another process uses the port: choose others with --port"),
        false => failure,
    }
}

/// Serves until a signal arrives.
async fn serve(global: &GlobalArgs, args: &UpArgs, cluster: &LocalCluster, stop: &mut StopSignals) -> CommandResult {
    let Some(ready) = stop.before(Box::pin(get_ready(global, args, cluster))).await else { return Ok(()) };
    let mounted = ready?;
    super::service_manager::notify_ready();
    metrics::set_waiting_for(None);
    match mounted {
        Some(served) => served.until_stopped(stop).await,
        None => {
            let client = cluster.client().await?;
            tokio::select! {
                () = stop.next() => Ok(()),
                never = Box::pin(run_daily(async || Some(client.clone()))) => match never {},
            }
        }
    }
}

/// Mounts if requested, and prints how to use the cluster.
async fn get_ready(global: &GlobalArgs, args: &UpArgs, cluster: &LocalCluster) -> CommandResult<Option<RunningMount>> {
    let client = cluster.client().await?;
    warn_if_too_few_nodes(global, &client, client.profile("/").await?).await?;
    let join_lines = if args.listen.is_some() { join_lines(cluster, &client).await? } else { String::new() };
    let Some(mountpoint) = &args.mount else {
        say(global, cluster, None, &join_lines);
        return Ok(None);
    };
    let cache_dir = args.data.join("cache");
    let client = cluster.client_builder().cache(Cache::builder(&cache_dir));
    let absolute = std::path::absolute(mountpoint).unwrap_or_else(|_| mountpoint.clone());
    let client = client.listed_as(PeerKind::Mount(absolute.display().to_string()));
    let options = MountOptions { source: cluster.meta_addrs().join(","), ..MountOptions::default() };
    let mounted = mount(client.patience(Duration::MAX).connect().await?, mountpoint, options)?;
    say(global, cluster, Some(mountpoint), &join_lines);
    Ok(Some(RunningMount { mounted, cache_dir, read_only: false, bucket: Default::default() }))
}

/// The lines with which other machines join. They contain secrets, so only a terminal shows them in full.
async fn join_lines(cluster: &LocalCluster, client: &Client) -> CommandResult<String> {
    if cluster.keyring().clusters()?.is_empty() {
        return Ok(String::new());
    }
    let mut lines = "\nOn other machines:\n".to_owned();
    for (grant, line) in [
        (TokenGrant::Store, "torchfs store --listen 0.0.0.0:7200 --data torchfs-store --join"),
        (TokenGrant::Client(ClientAccess::ReadWrite), "torchfs connect"),
    ] {
        let token = match std::io::stdout().is_terminal() {
            true => shell_quoted(admin::create_token(client, grant, TOKEN_LIFETIME).await?.to_string()),
            false => format!("TOKEN      # `torchfs token create {grant}` prints it"),
        };
        lines += &format!("  {line} {token}\n");
    }
    Ok(lines)
}

/// Unmounts what a killed process has left. The directory need not exist.
async fn clear_after_kill(mountpoint: PathBuf) -> CommandResult {
    match blocking(move || Ok(clear_mountpoint(&mountpoint))).await? {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// The addresses of the default cluster, unless it is the one with these.
fn other_default(own_addrs: &[String]) -> Option<String> {
    let default = Keyring::of_user().and_then(|keyring| keyring.contexts()).ok()?.into_iter().next()?;
    let is_own = default.metadata_addrs.iter().any(|addr| own_addrs.contains(addr));
    (!is_own).then(|| default.metadata_addrs.join(","))
}

fn say(global: &GlobalArgs, cluster: &LocalCluster, mountpoint: Option<&Path>, join_lines: &str) {
    if global.quiet {
        return;
    }
    announce!("metadata nodes  {}", cluster.meta_addrs().join(" "));
    announce!("storage nodes   {}", cluster.store_addrs().join(" "));
    announce!("data            {}", cluster.data_dir().display());
    if let Some(mountpoint) = mountpoint {
        announce!("mounted on      {}", mountpoint.display());
    }
    announce!("");
    announce!("The cluster is ready. To store a dataset, run this in another terminal:");
    let addrs = cluster.meta_addrs();
    let other_default = other_default(&addrs);
    let quoted_addrs = shell_quoted(addrs.join(","));
    if other_default.is_some() {
        announce!("  export TORCHFS_META={quoted_addrs}");
    } else if std::env::var_os("TORCHFS_META").is_some_and(|addrs| !addrs.is_empty()) {
        announce!("  unset TORCHFS_META");
    }
    announce!("  torchfs sync DIRECTORY torchfs:///data");
    announce!("{join_lines}");
    if let Some(other) = other_default {
        announce!("Without TORCHFS_META, commands still use the default cluster at {other}.");
        announce!("`torchfs connect --default {quoted_addrs}` makes this one the default.");
    }
    announce!("Ctrl-C stops the cluster. The same command starts it again with all files.");
}
