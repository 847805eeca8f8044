//! [`NodeService`]: answers the kubelet. One socket serves both the registration of the plugin and CSI.

use super::messages::{
    GET_VOLUME_STATS, GetPluginInfoResponse, NodeGetCapabilitiesResponse, NodeGetInfoResponse,
    NodeGetVolumeStatsResponse, NodeServiceCapability, PluginInfo, RegistrationStatus, RpcCapability,
    SINGLE_NODE_MULTI_WRITER, UNIT_BYTES, UNIT_INODES, VolumeAtPath, VolumeUsage,
};
use super::publisher::VolumePublisher;
use super::request::{PublishRequest, target_path};
use crate::error::Result;
use crate::settings::{DRIVER_NAME, MountLimits};
use futures::FutureExt;
use prost::Message;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic_prost::ProstCodec;

pub struct NodeService {
    pub node: String,
    pub mounts_max: usize,
    pub limits: MountLimits,
    pub publisher: Arc<VolumePublisher>,
    /// Gets the reason if the kubelet does not register the driver.
    pub refusal: mpsc::Sender<String>,
}

impl NodeService {
    pub async fn serve(self, listener: UnixListener) -> Result<()> {
        let this = Arc::new(self);
        let service = tower::service_fn(move |request| this.clone().route(request).map(Ok::<_, !>).boxed());
        let connections = futures::stream::poll_fn(|context| {
            listener.poll_accept(context).map(|accepted| Some(accepted.map(|(stream, _)| stream)))
        });
        let served = tonic::transport::Server::builder().serve_with_incoming(service, connections).await;
        served.map_err(|error| Status::internal(format!("cannot serve the kubelet: {error}")))
    }

    async fn route(self: Arc<Self>, request: http::Request<Body>) -> http::Response<Body> {
        let (method, name) = (request.uri().path().to_owned(), DRIVER_NAME.to_owned());
        match method.as_str() {
            "/pluginregistration.Registration/GetInfo" => {
                let supported_versions = vec!["1.0.0".to_owned()];
                constant(request, PluginInfo { kind: "CSIPlugin".to_owned(), name, supported_versions }).await
            }
            "/pluginregistration.Registration/NotifyRegistrationStatus" => {
                unary(request, |status| self.registered(status)).await
            }
            "/csi.v1.Identity/GetPluginInfo" => {
                let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
                constant(request, GetPluginInfoResponse { name, vendor_version }).await
            }
            "/csi.v1.Identity/GetPluginCapabilities" | "/csi.v1.Identity/Probe" => constant(request, ()).await,
            "/csi.v1.Node/NodeGetCapabilities" => {
                let capability = |kind| NodeServiceCapability { rpc: Some(RpcCapability { kind }) };
                let capabilities = [GET_VOLUME_STATS, SINGLE_NODE_MULTI_WRITER].map(capability).into();
                constant(request, NodeGetCapabilitiesResponse { capabilities }).await
            }
            "/csi.v1.Node/NodeGetInfo" => {
                let max_volumes_per_node = self.mounts_max.try_into().unwrap_or(i64::MAX);
                constant(request, NodeGetInfoResponse { node_id: self.node.clone(), max_volumes_per_node }).await
            }
            "/csi.v1.Node/NodePublishVolume" => {
                let this = &*self;
                let publish =
                    |call| async move { this.publisher.publish(PublishRequest::parse(call, &this.limits)?).await };
                unary(request, publish).await
            }
            "/csi.v1.Node/NodeUnpublishVolume" => {
                let this = &*self;
                let unpublish = |call: VolumeAtPath| async move {
                    this.publisher.unpublish(&target_path(&call.volume_id, &call.path)?).await
                };
                unary(request, unpublish).await
            }
            "/csi.v1.Node/NodeGetVolumeStats" => unary(request, |call| self.volume_stats(call)).await,
            _ => Status::unimplemented(format!("the driver has no method {method}")).into_http(),
        }
    }

    async fn volume_stats(&self, call: VolumeAtPath) -> Result<NodeGetVolumeStatsResponse> {
        let found = self.publisher.usage(&call.volume_id, &target_path(&call.volume_id, &call.path)?).await?;
        let usage = |unit, size: u64, [total, free, available]: [u64; 3]| {
            let scaled = |count: u64| count.saturating_mul(size).try_into().unwrap_or(i64::MAX);
            VolumeUsage {
                available: scaled(available),
                total: scaled(total),
                used: scaled(total.saturating_sub(free)),
                unit,
            }
        };
        let bytes = usage(UNIT_BYTES, found.f_frsize, [found.f_blocks, found.f_bfree, found.f_bavail]);
        let inodes = usage(UNIT_INODES, 1, [found.f_files, found.f_ffree, found.f_ffree]);
        Ok(NodeGetVolumeStatsResponse { usage: vec![bytes, inodes] })
    }

    async fn registered(&self, status: RegistrationStatus) -> Result<()> {
        if status.plugin_registered {
            tracing::info!("the kubelet has registered the driver");
        } else {
            // One reason is enough to end the process.
            let _ = self.refusal.try_send(status.error);
        }
        Ok(())
    }
}

async fn constant<A: Message + Clone + 'static>(request: http::Request<Body>, answer: A) -> http::Response<Body> {
    unary(request, |(): ()| std::future::ready(Ok(answer.clone()))).await
}

async fn unary<Q, A, F>(request: http::Request<Body>, handle: impl Fn(Q) -> F) -> http::Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + 'static,
    F: Future<Output = Result<A>>,
{
    let call = |call: tonic::Request<Q>| handle(call.into_inner()).map(|answer| answer.map(tonic::Response::new));
    tonic::server::Grpc::new(ProstCodec::<A, Q>::default()).unary(tower::service_fn(call), request).await
}

#[cfg(test)]
#[path = "grpc_test.rs"]
mod tests;
