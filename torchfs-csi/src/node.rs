//! `torchfs-csi node`: the driver on one node. It holds no mount and no state in memory, so it can end at any time.

mod grpc;
mod messages;
mod mount_pods;
mod publisher;
mod request;
mod state;
mod workloads;

use crate::api::KubernetesApi;
use crate::error::{FileContext, Result, if_present};
use crate::settings::{DRIVER_NAME, MountLimits};
use mount_pods::MountPods;
use publisher::VolumePublisher;
use state::NodePluginState;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tonic::Status;
use workloads::Workloads;

#[derive(clap::Args)]
pub struct NodePluginArgs {
    /// Metadata nodes of the cluster
    #[arg(long, env = "TORCHFS_META")]
    meta: String,
    /// The name of this Kubernetes node
    #[arg(long, env = "NODE_NAME")]
    node: String,
    /// The directory in which the kubelet looks for plugins
    #[arg(long)]
    registry_dir: PathBuf,
    /// The directory for mounts and their caches, with the same path as on the node
    #[arg(long)]
    state_dir: PathBuf,
    /// The most mounts that the node has at a time
    #[arg(long)]
    max_mounts: usize,
    /// The template of mount pods, as JSON
    #[arg(long, env = "MOUNT_POD")]
    mount_pod: String,
    #[command(flatten)]
    limits: MountLimits,
}

pub async fn run(args: NodePluginArgs) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let (api, node, mounts_max) = (KubernetesApi::in_cluster()?, args.node, args.max_mounts);
    let pods = MountPods::new(api.clone(), &node, &args.mount_pod)?;
    let (workloads, state) = (Workloads { api, node: node.clone() }, NodePluginState::new(args.state_dir, mounts_max));
    let publisher = Arc::new(VolumePublisher::new(pods, workloads, args.meta, state));
    let (refusal, mut refusals) = tokio::sync::mpsc::channel(1);
    let service = grpc::NodeService { node, mounts_max, limits: args.limits, publisher: publisher.clone(), refusal };

    // The kubelet sends this path as the authority of its requests, with `%2F` for each slash. HTTP/2 accepts that only
    // in a user name, so the `@` is needed.
    let socket = args.registry_dir.join(format!("{DRIVER_NAME}@node.sock"));
    if_present(std::fs::remove_file(&socket)).on("remove", &socket)?;
    let listener = UnixListener::bind(&socket).on("listen on", &socket)?;
    let ended = tokio::select! {
        served = service.serve(listener) => served,
        never = publisher.repair_forever() => match never {},
        never = publisher.empty_trash_forever() => match never {},
        Some(reason) = refusals.recv() => Err(Status::aborted(format!("the kubelet refuses the driver: {reason}"))),
        _ = terminate.recv() => Ok(()),
    };
    ended.and(std::fs::remove_file(&socket).on("remove", &socket))
}
