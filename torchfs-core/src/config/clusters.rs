//! The clusters that this user knows, and the default among them.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::messages::hinted;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_protocol::rpc;
use torchfs_protocol::security::{AuthorityFingerprint, ClusterContext, Encryption, Keyring, KnownCluster};

const ANSWER_DEADLINE: Duration = Duration::from_secs(2);

/// The cluster in a keyring that has a metadata node at `addr`. All its addresses, joined by commas, name it too.
/// [`Keyring::make_default`] and [`Keyring::forget`] take it.
///
/// # Errors
/// `NotFound`; errors of reading the keyring.
pub fn known_cluster(keyring: &Keyring, addr: &str) -> Result<ClusterContext> {
    let is_here = |context: &ClusterContext| {
        context.metadata_addrs.iter().any(|known| known == addr) || context.metadata_addrs.join(",") == addr
    };
    let hint = "`torchfs connect --list` lists the known clusters, and `torchfs connect HOST:PORT,...` adds one";
    let unknown = || hinted(Error::new(ErrorKind::NotFound, format!("this user knows no cluster at {addr}")), hint);
    keyring.contexts()?.into_iter().find(is_here).ok_or_else(unknown)
}

/// Makes the cluster at these addresses the default of a keyring, with the addresses as given.
///
/// # Errors
/// If the cluster does not answer or does not accept the credentials; errors of writing the keyring.
pub async fn make_default(keyring: &Keyring, metadata_addrs: Vec<String>, encryption: Encryption) -> Result<()> {
    let client = Client::builder().metadata_addrs(&metadata_addrs).keyring(keyring.clone()).encryption(encryption);
    let client = client.connect().await?;
    // The first answer shows that the credentials are valid.
    client.fs_stat().await?;
    let authority = client.endpoint()?.authority();
    let is_here = |known: &KnownCluster| {
        authority.is_some_and(|found| found == AuthorityFingerprint::of(known.credentials.authority().current()))
    };
    match keyring.clusters()?.into_iter().find(is_here) {
        Some(known) => keyring.save(&KnownCluster { metadata_addrs, ..known }).map(drop),
        None => keyring.save_plain(client.status().await?.cluster, &metadata_addrs),
    }
}

/// Whether a metadata node of a cluster answers within two seconds.
pub async fn answers(context: &ClusterContext) -> bool {
    let answers = context.metadata_addrs.iter().map(async |addr| {
        // The lookup of a name has its own deadline, and its failure is the next call's too.
        drop(rpc::resolve(addr).await);
        // A cluster without TLS answers that it has no authority.
        let answer = timeout(ANSWER_DEADLINE, rpc::authority_at(addr)).await;
        answer.is_ok_and(|answer| answer.map_or_else(|error| error.kind() == ErrorKind::Protocol, |_| true))
    });
    join_all(answers).await.contains(&true)
}

impl Client {
    /// Connects to the cluster that the commands of this user reach without `--meta`.
    ///
    /// # Errors
    /// See [`metadata_addrs`](super::metadata_addrs) and [`ClientBuilder::connect`](crate::ClientBuilder::connect).
    pub async fn connect_default() -> Result<Client> {
        Client::builder().connect().await
    }
}
