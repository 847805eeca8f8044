//! [`NodeService`]: answers the kubelet. One socket serves both the registration of the plugin and CSI.

use super::messages::{GetPluginInfoResponse, NodeGetInfoResponse, PluginInfo, RegistrationStatus};
use super::publisher::VolumePublisher;
use super::request::{PublishRequest, unpublish_target};
use crate::error::Result;
use crate::settings::{DRIVER_NAME, MountLimits};
use futures::FutureExt;
use prost::Message;
use std::convert::Infallible;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;
use tonic_prost::ProstCodec;

pub struct NodeService {
    pub node: String,
    pub limits: MountLimits,
    pub publisher: Arc<VolumePublisher>,
    /// Gets the reason if the kubelet does not register the driver.
    pub refusal: mpsc::Sender<String>,
}

impl NodeService {
    pub async fn serve(self, listener: UnixListener) -> Result<()> {
        let this = Arc::new(self);
        let service = tower::service_fn(move |request| this.clone().route(request).map(Ok::<_, Infallible>).boxed());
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
            "/csi.v1.Identity/GetPluginCapabilities"
            | "/csi.v1.Identity/Probe"
            | "/csi.v1.Node/NodeGetCapabilities" => constant(request, ()).await,
            "/csi.v1.Node/NodeGetInfo" => constant(request, NodeGetInfoResponse { node_id: self.node.clone() }).await,
            "/csi.v1.Node/NodePublishVolume" => {
                let this = &*self;
                let publish =
                    |call| async move { this.publisher.publish(PublishRequest::parse(call, &this.limits)?).await };
                unary(request, publish).await
            }
            "/csi.v1.Node/NodeUnpublishVolume" => {
                let this = &*self;
                unary(request, |call| async move { this.publisher.unpublish(&unpublish_target(&call)?).await }).await
            }
            _ => Status::unimplemented(format!("the driver has no method {method}")).into_http(),
        }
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
