//! Asks new metadata nodes to confirm that they have no certificate authority. Only then may the first node create one.
//!
//! Silence confirms nothing: the node may be down, with the cluster on its disk. These nodes have no certificates, so the
//! exchange uses no TLS, and both ends prove that they know the administrator's secret.

use super::network::{Listener, Socket};
use super::socket;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::MetaId;
use crate::security::{JoinSecret, SecretProof};
use crate::settings::CONNECT_DEADLINE;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

/// Begins the question and the answer. Nodes that have started close the connection after it.
const MAGIC: [u8; 8] = *b"TORCHFS?";

/// Maximum number of connections that are answered at a time.
const CONNECTIONS_MAX: usize = 64;

/// Pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Returns if the metadata node at this address confirms that it has no authority.
/// Fails with `PermissionDenied` if it has another secret or id, and `Unavailable` if it does not confirm.
pub fn require_no_authority<'a>(addr: &'a str, node: MetaId, secret: &'a JoinSecret) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let nonce: [u8; 32] = rand::random();
        let (question, expected) = secret.founding_proofs(node, &nonce);
        let mut stream = socket::connect(addr, CONNECT_DEADLINE).await?;
        let asking = async {
            stream.write_all(&[&MAGIC[..], &nonce[..], &question.0[..]].concat()).await?;
            read_magic(&mut stream).await?;
            read_value(&mut stream).await
        };
        let Ok(Ok(answer)) = timeout(CONNECT_DEADLINE, asking).await else {
            let message = format!("{addr} does not confirm that it is a new metadata node with --admin-secret");
            return Err(Error::new(ErrorKind::Unavailable, message));
        };
        if SecretProof(answer) == expected {
            return Ok(());
        }
        let message = format!("{addr} has another --admin-secret, or is not metadata node {node}");
        Err(Error::new(ErrorKind::PermissionDenied, message))
    })
}

/// Confirms that this node has no authority, until dropped. Other connections are closed, so their clients try again.
pub async fn confirm_no_authority(listener: &impl Listener, node: MetaId, secret: &JoinSecret) -> ! {
    let mut answering = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if answering.len() < CONNECTIONS_MAX => match accepted {
                Ok(stream) => answering.push(timeout(CONNECT_DEADLINE, answer(stream, node, secret))),
                Err(_) => sleep(ACCEPT_PAUSE).await,
            },
            // The other end reports a failure.
            Some(_) = answering.next() => {}
        }
    }
}

async fn answer(mut stream: Box<dyn Socket>, node: MetaId, secret: &JoinSecret) -> io::Result<()> {
    read_magic(&mut stream).await?;
    let (nonce, asked) = (read_value(&mut stream).await?, SecretProof(read_value(&mut stream).await?));
    let proofs = secret.forms().map(|form| form.founding_proofs(node, &nonce)).find(|(question, _)| *question == asked);
    // A stranger gets nothing with which it could test guesses of the secret.
    let proof = proofs.map_or([0; 32], |(_, confirmation)| confirmation.0);
    stream.write_all(&[&MAGIC[..], &proof[..]].concat()).await
}

async fn read_magic(stream: &mut Box<dyn Socket>) -> io::Result<()> {
    let mut magic = [0; MAGIC.len()];
    stream.read_exact(&mut magic).await?;
    if magic == MAGIC { Ok(()) } else { Err(io::ErrorKind::InvalidData.into()) }
}

async fn read_value(stream: &mut Box<dyn Socket>) -> io::Result<[u8; 32]> {
    let mut value = [0; 32];
    stream.read_exact(&mut value).await?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::authority_at;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn only_a_waiting_node_with_the_same_secret_and_id_confirms() {
        let [own, other] = b"ab".map(|letter| JoinSecret::parse(&[letter; 32]).expect("a secret"));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let addr = listener.local_addr().expect("bound").to_string();
        let asking = async {
            require_no_authority(&addr, MetaId(2), &own).await.expect("confirms");
            let marked = JoinSecret::parse(&[&b"\xef\xbb\xbf"[..], &[b'a'; 32]].concat()).expect("a secret");
            require_no_authority(&addr, MetaId(2), &marked).await.expect("a byte order mark does not count");
            for (node, secret) in [(MetaId(3), &own), (MetaId(2), &other)] {
                let error = require_no_authority(&addr, node, secret).await.expect_err("refused");
                assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
            }
            let error = authority_at(&addr).await.expect_err("it has none");
            assert!(error.kind().is_transient(), "clients must try again: {error}");
        };
        tokio::select! {
            () = asking => {}
            never = confirm_no_authority(&listener, MetaId(2), &own) => match never {},
        }
        drop(listener);
        let error = require_no_authority(&addr, MetaId(2), &own).await.expect_err("it is down");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
}
