//! `--metrics`: serves the metrics of this process to Prometheus, and answers probes.

use super::http;
use super::listen::listen;
use crate::exit::{CommandError, CommandResult, Exit};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode, Uri};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::net::TcpListener;
use torchfs_core::IoContext;

/// Upper bounds of the histogram buckets in seconds: from a read of cached data to the longest deadline.
const BUCKETS_SECONDS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// How often the samples of histograms are added to their buckets. Until then they use memory.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Why this process is not ready.
static WAITING_FOR: LazyLock<Mutex<Option<String>>> = LazyLock::new(|| Mutex::new(Some("starting".to_owned())));

/// Sets the answer of `/ready`: the reason why this process is not ready, or `None` if it is.
pub fn set_waiting_for(reason: Option<String>) {
    *WAITING_FOR.lock() = reason;
}

/// Serves metrics and probes at an address until the runtime ends. Must be called before anything is counted.
pub async fn serve(addr: &str) -> CommandResult {
    serve_on(listen("--metrics", addr).await?)
}

/// [`serve`] on a socket that listens already.
pub fn serve_on(listener: TcpListener) -> CommandResult {
    let addr = listener.local_addr().io(|| "listen for Prometheus")?;
    let cannot_serve = |error: BuildError| CommandError::new(Exit::Failed, format!("cannot serve metrics: {error}"));
    let builder = PrometheusBuilder::new().set_buckets(BUCKETS_SECONDS);
    let recorder = builder.and_then(PrometheusBuilder::install_recorder).map_err(cannot_serve)?;
    tokio::spawn(run_upkeep(recorder.clone()));
    tokio::spawn(http::serve(listener, move |uri: Uri| answer(recorder.clone(), uri)));
    tracing::info!("metrics are at http://{addr}/metrics");
    Ok(())
}

async fn run_upkeep(recorder: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorder.run_upkeep();
    }
}

async fn answer(recorder: PrometheusHandle, uri: Uri) -> Response<String> {
    match uri.path() {
        "/live" => http::text(StatusCode::OK, "OK"),
        "/ready" => readiness(),
        _ => match tokio::task::spawn_blocking(move || recorder.render()).await {
            Ok(page) => {
                let mut response = Response::new(page);
                response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
                response
            }
            Err(error) => http::text(StatusCode::INTERNAL_SERVER_ERROR, format!("no metrics: {error}\n")),
        },
    }
}

fn readiness() -> Response<String> {
    match WAITING_FOR.lock().as_deref() {
        None => http::text(StatusCode::OK, "OK"),
        Some(reason) => http::text(StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}
