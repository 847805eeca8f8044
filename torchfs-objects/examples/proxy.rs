//! A proxy that delays and records HTTP requests, for benchmarks: `proxy UPSTREAM_ADDRESS DELAY_MS`. It prints its
//! address. `GET /_proxy/requests` returns the requests, and `GET /_proxy/clear` also forgets them.

use std::time::Duration;
use torchfs_objects::testing::TestProxy;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [upstream, delay_ms] = arguments.as_slice() else {
        return Err("usage: proxy UPSTREAM_ADDRESS DELAY_MS".into());
    };
    let proxy = TestProxy::start(upstream.parse()?).await;
    proxy.set_delay(Duration::from_millis(delay_ms.parse()?));
    println!("{}", proxy.address());
    Ok(tokio::signal::ctrl_c().await?)
}
