//! `torchfs store`: runs a storage node until a signal arrives.

use super::listen::listen;
use super::{disk_bytes, load_secret, make_files_private, metas, metrics, readiness};
use crate::args::{GlobalArgs, StoreArgs};
use crate::exit::{CommandError, CommandResult};
use crate::output::size_text;
use crate::signal::StopSignals;
use torchfs_core::Context;
use torchfs_protocol::security::Keyring;
use torchfs_protocol::settings::{BLOCK_BYTES, SHARD_BYTES_MAX};
use torchfs_store::{StoreConfig, StoreNode};

pub async fn run(global: &GlobalArgs, args: StoreArgs, stop: &mut StopSignals) -> CommandResult {
    make_files_private();
    let metas = match &args.join {
        Some(token) if global.meta.is_empty() => token.metadata_addrs.clone(),
        _ => metas(global)?,
    };
    if let Some(addr) = &args.advertise {
        crate::args::address(addr).map_err(|message| CommandError::usage(format!("--advertise: {message}")))?;
    }
    let secret = args.store_secret.as_deref().map(|file| load_secret("--store-secret", file)).transpose()?;
    if let Some(addr) = &args.metrics {
        metrics::serve(addr).await?;
    }
    let listener = listen("--listen", &args.listen).await?;
    let capacity = args.capacity.map(|size| disk_bytes(&args.data).map(|disk| size.of(disk))).transpose()?;
    warn_of_missing_units(capacity, args.background_rate.0);
    let reason = format!("the metadata nodes at {} have not admitted and registered this node yet", metas.join(","));
    metrics::set_waiting_for(Some(reason));
    let config = StoreConfig {
        metas,
        data: args.data,
        capacity: capacity.into(),
        domain: args.domain,
        advertise: args.advertise,
        replaces_node: args.new,
        token: args.join,
        keyring: Keyring::of_user()?,
        encryption: global.encryption,
        background_bytes_per_second: args.background_rate.0,
    };
    // The start waits for the metadata cluster. A signal ends that, too.
    let starting = Box::pin(StoreNode::start_with_secret(config, secret, listener));
    let Some(started) = stop.before(starting).await else { return Ok(()) };
    let node = started.context(|| "start the storage node")?;
    tracing::info!("storage node {} serves on {}", node.id(), node.addr());
    tokio::select! {
        ended = node.wait() => Ok(ended?),
        never = readiness::report(args.metrics.as_deref(), || node.waiting_for()) => match never {},
        () = stop.next() => {
            metrics::set_waiting_for(Some("stopping".to_owned()));
            stop.before(node.shutdown()).await;
            Ok(())
        }
    }
}

/// A number without a unit means bytes.
fn warn_of_missing_units(capacity: Option<u64>, rate: u64) {
    if let Some(bytes) = capacity.filter(|bytes| *bytes < SHARD_BYTES_MAX as u64) {
        let size = size_text(bytes);
        tracing::warn!("--capacity is {size}, less than one shard of a large file: is a unit missing, as in 500G?");
    }
    if rate < BLOCK_BYTES as u64 {
        let size = size_text(rate);
        tracing::warn!("--background-rate is {size} per second, too slow for repair: is a unit missing, as in 100M?");
    }
}
