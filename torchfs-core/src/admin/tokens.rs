//! Tokens, with which other machines join a cluster.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::meta::NodeRecord;
use crate::security::{JoinToken, NewToken, SecurityOp, Token, TokenGrant, TokenId};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a new cluster may take until it can store tokens.
const FOUNDING_DEADLINE: Duration = Duration::from_secs(5);

/// The tokens of a cluster, without their secrets.
#[derive(Clone, Debug)]
pub struct TokenList {
    /// The tokens that are not revoked.
    pub tokens: Vec<Token>,
    /// The others.
    pub revoked: Vec<TokenId>,
    nodes: Vec<NodeRecord>,
}

impl TokenList {
    /// The storage node that joined without a token and has this one instead.
    #[must_use]
    pub fn node_of(&self, token: TokenId) -> Option<NodeId> {
        self.nodes.iter().find(|node| TokenId::of_node(node.uuid) == token).map(|node| node.id)
    }
}

/// Creates a token with which machines can join for some time. Its text is the argument of `torchfs connect` or `--join`.
///
/// # Errors
/// `Unsupported` if the cluster does not use TLS.
pub async fn create_token(client: &Client, grant: TokenGrant, lifetime: Duration) -> Result<JoinToken> {
    let authority = client.endpoint()?.authority();
    let authority = authority.ok_or_else(|| Error::new(ErrorKind::Unsupported, "the cluster does not use TLS yet"))?;
    let (token, secret) = NewToken::generate(grant, lifetime);
    let (id, create, begin) = (token.id, SecurityOp::CreateToken(token), Instant::now());
    // A new cluster cannot store tokens in its first second.
    while let Err(error) = client.meta().change_security(create.clone()).await {
        if error.kind() != ErrorKind::Unsupported || begin.elapsed() > FOUNDING_DEADLINE {
            return Err(error);
        }
        sleep(Duration::from_millis(100)).await;
    }
    // The addresses that the nodes use among each other, because other machines can reach those.
    let metadata_addrs = client.status().await?.metas.into_iter().map(|node| node.addr).collect();
    Ok(JoinToken { id, secret, authority, metadata_addrs })
}

/// Lists the tokens.
pub async fn tokens(client: &Client) -> Result<TokenList> {
    let (mut state, nodes) = (client.meta().security().await?, client.meta().map().await?.nodes);
    state.tokens.retain(|token| token.id != TokenId::NONE);
    Ok(TokenList { tokens: state.tokens, revoked: state.revoked.into_iter().collect(), nodes })
}

/// Ends a token, and the access of all machines that have joined with it.
///
/// # Errors
/// `NotFound` if there is no such token.
pub async fn revoke_token(client: &Client, token: TokenId) -> Result<()> {
    client.meta().change_security(SecurityOp::RevokeToken(token)).await
}
