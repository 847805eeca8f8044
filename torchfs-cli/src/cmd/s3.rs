//! `torchfs s3`: serves the subdirectories of a directory to S3 clients (docs/data/s3-gateway.md). A server prints no
//! secret.

use super::listen::listen;
use super::paths::RemotePaths;
use super::{CLEANUP_DEADLINE, cannot_connect, disk_bytes, make_files_private, metas, metrics, readiness, umask};
use crate::args::{GlobalArgs, S3Args};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::shell_quoted;
use crate::signal::StopSignals;
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::cache::Cache;
use torchfs_core::client::Outage;
use torchfs_core::{CacheGroupOptions, Client, Context, InodeId, IoContext};
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::private_dir::make_private;
use torchfs_protocol::rpc::{PeerInfo, PeerKind};
use torchfs_s3::{AccessKeys, GatewaySettings};

/// How long a request waits for a cluster that does not answer. SDKs wait a minute, and repeat it after 503.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Deadline for the question behind `/ready`.
const READY_DEADLINE: Duration = Duration::from_secs(5);

pub async fn run(global: &GlobalArgs, args: S3Args, stop: &mut StopSignals) -> CommandResult {
    if let Some(id) = &args.print_secret {
        print_result!("{}", AccessKeys::read_secret(&args.keys, id)?).io(|| "print the secret")?;
        return Ok(());
    }
    args.group.check()?;
    let listener = listen("--listen", &args.listen).await?;
    let addr = listener.local_addr().io(|| format!("listen on {}", args.listen))?;
    if !addr.ip().to_canonical().is_loopback() && args.tls_cert.is_none() && !args.insecure {
        let hint = "add --tls-cert and --tls-key; or --insecure on a trusted network, or behind a proxy with TLS";
        return Err(CommandError::usage(format!("other machines can reach {addr}, and it is not encrypted")).hint(hint));
    }
    if let Some(addr) = &args.metrics {
        metrics::serve(addr).await?;
    }
    let Some(client) = stop.before(Box::pin(connect(global, &args))).await.transpose()? else { return Ok(()) };
    let keys = AccessKeys::load_or_create(&args.keys)?;
    let mut settings = GatewaySettings::new(keys.clone());
    for domain in &args.domain {
        settings = settings.with_domain(domain).context(|| "--domain")?;
    }
    if let (Some(certificates), Some(key)) = (&args.tls_cert, &args.tls_key) {
        settings = settings.with_tls(certificates, key)?;
    }
    print_variables(global, &args, addr, keys.first_id())?;

    let (stopping, stopped) = tokio::sync::oneshot::channel::<()>();
    let mut serving = torchfs_s3::serve(client.clone(), listener, settings, async { drop(stopped.await) });
    tokio::select! {
        () = &mut serving => {}
        never = readiness::report(args.metrics.as_deref(), || obstacle(&client)) => match never {},
        () = stop.next() => {
            metrics::set_waiting_for(Some("stopping".to_owned()));
            drop(stopping);
            stop.before(serving).await;
        }
    }
    stop.before(super::finish_filling(&client, super::FILL_DEADLINE)).await;
    client.release_uncommitted(CLEANUP_DEADLINE).await;
    drop(timeout(CLEANUP_DEADLINE, client.namespace().leave()).await);
    Ok(())
}

/// A client whose root is the directory.
async fn connect(global: &GlobalArgs, args: &S3Args) -> CommandResult<Client> {
    let RemotePaths { client, global, paths } = RemotePaths::find(global, &[&args.directory]).await?;
    global.connected.lock().take();
    let path = &paths[0];
    if client.stat(path.bytes()).await?.kind != FileKind::Directory {
        return Err(CommandError::new(Exit::WrongType, format!("{path} is not a directory")));
    }
    let builder = super::filling_as_chosen(Client::builder())?;
    let mut builder = builder.metadata_addrs(metas(&global)?).encryption(global.encryption).umask(umask());
    make_files_private();
    if let Some(dir) = &args.cache_dir {
        make_private(dir).context(|| "cache directory")?;
        let cache_bytes = args.cache_size.of(disk_bytes(dir)?);
        builder = builder.cache(Cache::builder(dir).max_bytes(cache_bytes));
        if let Some(group) = args.group.options(cache_bytes) {
            builder = builder.cache_group(group);
        }
    } else if let Some(name) = args.group.name() {
        if args.group.group_size.is_some() || args.group.group_listen.is_some() {
            let hint = "without it, a gateway only reads from its group";
            return Err(CommandError::usage("--group-size and --group-listen need --cache-dir").hint(hint));
        }
        let mut group = CacheGroupOptions::new(name);
        group.serves = false;
        builder = builder.cache_group(group);
    }
    let builder =
        builder.directory(path.bytes()).memory(args.memory_budget()).origin_access(global.origin_access.clone());
    let builder = builder.patience(RETRY_TIMEOUT).listed_as(peer_kind());
    builder.connect().await.map_err(|error| cannot_connect(&global, error))
}

fn peer_kind() -> PeerKind {
    PeerKind::Program("torchfs s3".to_owned())
}

/// Prints commands for a shell. One of them reads the secret from its file.
fn print_variables(global: &GlobalArgs, args: &S3Args, addr: SocketAddr, id: &str) -> CommandResult {
    let scheme = if args.tls_cert.is_some() { "https" } else { "http" };
    // A certificate is for the name, and not for its address.
    let host = match args.listen.rsplit_once(':') {
        Some((host, _)) if !addr.ip().is_unspecified() => host.to_owned(),
        _ => PeerInfo::new(peer_kind()).host,
    };
    let file = std::path::absolute(&args.keys).io(|| args.keys.display().to_string())?;
    let program = std::env::current_exe().io(|| "find this program")?;
    remark!(global, "serving {}; for `aws s3 ls` and other clients, set:", args.directory.display());
    announce!(
        "export AWS_ENDPOINT_URL={scheme}://{host}:{}\nexport AWS_DEFAULT_REGION=us-east-1\nexport AWS_ACCESS_KEY_ID={id}\n\
         export AWS_SECRET_ACCESS_KEY=\"$({} s3 / --keys {} --print-secret={id})\"\nexport AWS_REGION=us-east-1",
        addr.port(),
        shell_quoted(program.as_os_str().as_bytes()),
        shell_quoted(file.as_os_str().as_bytes()),
    );
    Ok(())
}

/// Why the gateway cannot serve now.
async fn obstacle(client: &Client) -> Option<String> {
    // During an outage, the question below is answered from memory.
    let silent = || Some("the metadata nodes do not respond".to_owned());
    if let Some(Outage::Metadata(_)) = client.outage() {
        return silent();
    }
    match timeout(READY_DEADLINE, client.namespace().attr(InodeId::ROOT)).await {
        Ok(found) => found.err().map(|error| error.to_string()),
        Err(_) => silent(),
    }
}
