//! Servers for tests and benchmarks. All listen on loopback, and stop when they are dropped. Their functions panic on
//! failure.

mod hub;
mod mock;
mod proxy;
mod server;
mod wire;

pub use hub::MockHub;
pub use mock::{MockRequest, MockResponse, MockServer};
pub use proxy::{ProxyFault, TestProxy};
pub use server::TestServer;
