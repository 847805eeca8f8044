//! Keeps the answer of `/ready` current for a metadata node, a storage node or a gateway.

use super::metrics::set_waiting_for;
use std::time::Duration;

/// Time between two checks while the node is not ready, and while it is. Each check asks the metadata leader.
const WAITING_INTERVAL: Duration = Duration::from_secs(1);
const READY_INTERVAL: Duration = Duration::from_secs(5);

/// Repeats a check until dropped. Without the address of `--metrics`, nothing serves the answer, and nothing is checked.
pub async fn report<F: Future<Output = Option<String>>>(metrics: Option<&str>, check: impl Fn() -> F) -> ! {
    if metrics.is_none() {
        std::future::pending::<!>().await;
    }
    loop {
        let reason = Box::pin(check()).await;
        let pause = if reason.is_some() { WAITING_INTERVAL } else { READY_INTERVAL };
        set_waiting_for(reason);
        tokio::time::sleep(pause).await;
    }
}
