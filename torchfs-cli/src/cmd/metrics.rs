//! `--metrics`: serves the metrics of this process to Prometheus.

use super::listen::listen;
use crate::exit::{CommandError, CommandResult, Exit};
use metrics_exporter_prometheus::{BuildError, PrometheusBuilder};
use torchfs_core::IoContext;

/// Upper bounds of the histogram buckets in seconds: from a read of cached data to the longest deadline.
const BUCKETS_SECONDS: &[f64] =
    &[0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0];

/// Serves metrics at an address until the runtime ends. Must be called before anything is counted.
pub async fn serve(addr: &str) -> CommandResult {
    // The exporter listens itself. This waits for a previous process that ends, and explains a failure.
    let addr = listen("--metrics", addr).await?.local_addr().io(|| "listen for Prometheus")?;
    let cannot_serve = |error: BuildError| CommandError::new(Exit::Failed, format!("cannot serve metrics: {error}"));
    let exporter = PrometheusBuilder::new().with_http_listener(addr).set_buckets(BUCKETS_SECONDS);
    exporter.and_then(PrometheusBuilder::install).map_err(cannot_serve)?;
    tracing::info!("metrics are at http://{addr}/metrics");
    Ok(())
}
