//! An S3 gateway: serves the subdirectories of a [`Client`](torchfs_core::Client)'s root as buckets, and their files as
//! objects. `torchfs s3` runs it, and docs/data/s3-gateway.md describes what it answers.
//!
//! ```no_run
//! use torchfs_s3::{AccessKeys, GatewaySettings};
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let client = torchfs_core::Client::builder().metadata_addrs(["meta1:7100"]).directory("/teams/vision").connect().await?;
//! let settings = GatewaySettings::new(AccessKeys::load_or_create("s3.keys".as_ref())?);
//! let listener = tokio::net::TcpListener::bind("127.0.0.1:9000").await?;
//! torchfs_s3::serve(client, listener, settings, std::future::pending()).await;
//! # Ok(())
//! # }
//! ```
//!
//! A request passes `server` (connections), `request` (decoding), `signature` (authentication), `hosts` and `call`
//! (routing), and a module of `gateway`. Its content passes `body`, `payload` and `chunked`.

mod access_keys;
mod body;
mod call;
mod checksum;
mod chunked;
mod conditions;
mod digests;
mod error;
mod gateway;
mod hosts;
mod memory;
mod names;
mod object;
mod payload;
mod reload;
mod request;
mod response;
mod server;
mod signature;
#[cfg(test)]
mod test;
mod xml;

pub use access_keys::AccessKeys;
pub use server::{GatewaySettings, serve};
