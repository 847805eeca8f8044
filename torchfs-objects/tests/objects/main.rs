//! Tests of sources and targets. Every server is on loopback, and no test sees the variables of its process.

mod answers;
mod checksums;
mod conformance;
mod credentials;
mod faults;
mod hub;
mod lazy;
mod uploads;
mod web;

use futures::TryStreamExt;
use torchfs_objects::{Access, ObjectInfo, ObjectSource};
use torchfs_protocol::Result;

fn access(variables: &[(&str, &str)]) -> Access {
    let mut access = Access::default();
    access.environment = variables.iter().copied().collect();
    access
}

async fn list(url: &str, access: &Access) -> Result<Vec<ObjectInfo>> {
    ObjectSource::open(&url.parse()?, access)?.list().try_collect().await
}

/// The source and the object for the URL of one object.
async fn locate(url: &str, access: &Access) -> Result<(ObjectSource, ObjectInfo)> {
    let (source, object) = ObjectSource::locate(&url.parse()?, access).await?;
    Ok((source, object.expect("an object, not a prefix")))
}
