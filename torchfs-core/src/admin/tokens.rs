//! Creates, lists and revokes tokens: the secrets that new machines exchange for certificates.
//!
//! A token may have a *scope*, the directories to which its clients are limited. Those clients can read whole shards.
//! So before the secret is returned, files of the scope that share a stripe with other files are rewritten.

use crate::AsPath;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::NodeId;
use crate::messages::hinted;
use crate::progress::Progress;
use crate::remote_path::RemotePath;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_protocol::meta::{FeatureOp, FileKind, MetaOp, NodeRecord};
use torchfs_protocol::security::{
    ClientAccess, JoinToken, NewToken, ScopeDirectory, SecurityOp, Token, TokenDescription, TokenGrant, TokenId,
};
use torchfs_protocol::text::controls_terminal;

/// How long the creation of a token waits for the leader to count the files.
const COUNTING_DEADLINE: Duration = Duration::from_secs(5);

/// Maximum number of characters in the name of a token.
pub const TOKEN_NAME_CHARS_MAX: usize = 64;

/// The name and the scope of a new token. The default has neither.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct TokenOptions {
    name: Option<String>,
    writable: Vec<RemotePath>,
    readable: Vec<RemotePath>,
    progress: Arc<Progress>,
}

impl TokenOptions {
    /// Sets the name that `torchfs status` and `torchfs token ls` show. It has 1 to 64 characters.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Adds a directory to the scope that clients may read and change.
    #[must_use]
    pub fn write<F>(mut self, directory: impl AsPath<F>) -> Self {
        self.writable.push(RemotePath::new(directory.path_bytes()));
        self
    }

    /// Adds a directory to the scope that clients may only read.
    #[must_use]
    pub fn read<F>(mut self, directory: impl AsPath<F>) -> Self {
        self.readable.push(RemotePath::new(directory.path_bytes()));
        self
    }

    /// Counts the files of the scope that are examined, and the bytes that are stored again.
    #[doc(hidden)]
    #[must_use]
    pub fn progress(self, progress: Arc<Progress>) -> Self {
        TokenOptions { progress, ..self }
    }

    /// The grant of a token with this scope.
    fn narrowed(&self, grant: TokenGrant) -> Result<TokenGrant> {
        match (grant, self.writable.is_empty(), self.readable.is_empty()) {
            (_, true, true) | (TokenGrant::Client(ClientAccess::ReadWrite), false, _) => Ok(grant),
            (TokenGrant::Client(_), true, false) => Ok(TokenGrant::Client(ClientAccess::ReadOnly)),
            (TokenGrant::Client(_), ..) => Err(invalid("a read-only token cannot have a directory to write")),
            _ => Err(invalid("only the token of clients can have a scope")),
        }
    }

    /// Finds the directories of the scope.
    async fn scope(&self, client: &Client) -> Result<Vec<ScopeDirectory>> {
        let mut scope: Vec<ScopeDirectory> = Vec::new();
        for (paths, is_writable) in [(&self.writable, true), (&self.readable, false)] {
            for path in paths {
                let attr = client.stat(path.bytes()).await?;
                if attr.kind != FileKind::Directory {
                    return Err(Error::new(ErrorKind::NotDirectory, format!("{path} is not a directory")));
                }
                if let Some(first) = scope.iter().find(|first| first.ino == attr.ino) {
                    return Err(invalid(format!("the scope has the directory {path} already, as '{first}'")));
                }
                let new = if is_writable { ScopeDirectory::writable } else { ScopeDirectory::readable };
                scope.push(new(attr.ino, String::from_utf8_lossy(path.bytes()).into_owned()));
            }
        }
        Ok(scope)
    }
}

/// The tokens of a cluster, without their secrets. A client with a scope sees only its own.
#[derive(Clone, Debug)]
pub struct TokenList {
    /// The tokens that are not revoked.
    pub tokens: Vec<Token>,
    /// The others.
    pub revoked: Vec<TokenId>,
    nodes: Vec<NodeRecord>,
    descriptions: BTreeMap<TokenId, TokenDescription>,
}

impl TokenList {
    /// The storage node that joined without a token and has this one instead.
    pub fn node_of(&self, token: TokenId) -> Option<NodeId> {
        self.nodes.iter().find(|node| TokenId::of_node(node.uuid) == token).map(|node| node.id)
    }

    /// The name and the scope of a token; `None` if it has neither.
    pub fn description(&self, token: TokenId) -> Option<&TokenDescription> {
        self.descriptions.get(&token)
    }

    /// The token that has this name and is not revoked. An expired one counts, because its machines keep their access.
    ///
    /// # Errors
    /// `NotFound` if there is none, `InvalidInput` if there are several.
    pub fn named(&self, name: &str) -> Result<TokenId> {
        let has_name = |id: &TokenId| self.description(*id).is_some_and(|found| found.name.as_deref() == Some(name));
        let found: Vec<TokenId> = self.tokens.iter().map(|token| token.id).filter(has_name).collect();
        // The text may be a part of a secret, so no error repeats it.
        match found[..] {
            [id] => Ok(id),
            [] => {
                let error = Error::new(ErrorKind::NotFound, "no token has this name, except revoked ones");
                Err(hinted(error, "`torchfs token ls` lists the ids and names"))
            }
            _ => {
                let ids: Vec<String> = found.iter().map(ToString::to_string).collect();
                Err(hinted(invalid(format!("several tokens have this name: {}", ids.join(", "))), "give an id"))
            }
        }
    }
}

/// Creates a token with which machines can join for some time. Its text is the argument of `torchfs connect` or `--join`.
///
/// # Errors
/// `Unsupported` if the cluster does not use TLS.
pub async fn create_token(client: &Client, grant: TokenGrant, lifetime: Duration) -> Result<JoinToken> {
    create_token_with(client, grant, lifetime, &TokenOptions::default()).await
}

/// As [`create_token`], with a name or a scope. Clients of a token with a scope can use only its directories. If they may
/// change none of them, the token is read-only.
///
/// It lists all files of the scope, and moves those that share a stripe with other files into new stripes.
///
/// ```no_run
/// use std::time::Duration;
/// use torchfs_core::admin::{self, TokenOptions};
/// use torchfs_core::security::{ClientAccess, TokenGrant};
/// # async fn example(client: torchfs_core::Client) -> torchfs_core::Result<()> {
/// let options = TokenOptions::default().name("vision").write("/teams/vision").read("/datasets");
/// let (grant, week) = (TokenGrant::Client(ClientAccess::ReadWrite), Duration::from_secs(7 * 24 * 3600));
/// println!("torchfs connect {}", admin::create_token_with(&client, grant, week, &options).await?);
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// - `InvalidInput` for an impossible name, a scope that does not fit the grant, or a directory that is given twice.
/// - `NotFound` or `NotDirectory` for a path of the scope.
/// - `Unsupported` if the cluster does not use TLS.
/// - `Conflict` for a scope while the cluster accepts connections without TLS, or counts its files after an upgrade.
/// - Errors of storage, if the stripes of the scope cannot be read or written. The new token is then revoked.
pub async fn create_token_with(
    client: &Client,
    grant: TokenGrant,
    lifetime: Duration,
    options: &TokenOptions,
) -> Result<JoinToken> {
    let call = async {
        options.name.as_deref().map_or(Ok(()), check_name)?;
        let grant = options.narrowed(grant)?;
        let authority = client.endpoint()?.authority();
        let authority =
            authority.ok_or_else(|| Error::new(ErrorKind::Unsupported, "the cluster does not use TLS yet"))?;
        let description = TokenDescription::new(options.name.clone(), options.scope(client).await?);
        if !description.scope.is_empty() && client.meta().security().await?.allows_plain {
            let message =
                "a scope would not hold: the cluster accepts connections without TLS, which can use all files";
            return Err(hinted(Error::new(ErrorKind::Conflict, message), "`torchfs tls --require` ends them"));
        }
        let (token, secret) = NewToken::generate(grant, lifetime);
        let (id, begin) = (token.id, Instant::now());
        let directories = description.scope.iter().map(|directory| directory.ino).collect();
        let create = match description == TokenDescription::default() {
            true => MetaOp::Security(SecurityOp::CreateToken(token)),
            false => FeatureOp::CreateToken(token, description).into(),
        };
        // A scope is refused until the leader has counted the files. That takes a moment in a small cluster.
        while let Err(error) = client.meta().apply_for_done(create.clone()).await {
            if error.kind() != ErrorKind::Conflict || begin.elapsed() > COUNTING_DEADLINE {
                return Err(error);
            }
            sleep(Duration::from_millis(100)).await;
        }
        // Writers respect the scope from now on, and no client has the secret yet.
        if let Err(error) = Box::pin(client.separate_scope(directories, &options.progress)).await {
            // Without its secret, a token that stays does no harm.
            drop(revoke_token(client, id).await);
            return Err(error.context("give the files of the scope their own stripes"));
        }
        // The addresses that the nodes use among each other, because other machines can reach those.
        let metadata_addrs = client.status().await?.metas.into_iter().map(|node| node.addr).collect();
        Ok(JoinToken { id, secret, authority, metadata_addrs })
    };
    client.home().run(call).await
}

/// Lists the tokens.
pub async fn tokens(client: &Client) -> Result<TokenList> {
    let (mut state, nodes) = (client.meta().security().await?, client.meta().map().await?.nodes);
    let descriptions = client.meta().token_descriptions().await?;
    state.tokens.retain(|token| token.id != TokenId::NONE);
    Ok(TokenList { tokens: state.tokens, revoked: state.revoked.into_iter().collect(), nodes, descriptions })
}

/// Ends a token, and the access of all machines that have joined with it.
///
/// # Errors
/// `NotFound` if there is no such token.
pub async fn revoke_token(client: &Client, token: TokenId) -> Result<()> {
    client.meta().change_security(SecurityOp::RevokeToken(token)).await
}

/// The id with which a pasted token begins.
pub fn token_id_in(text: &str) -> Option<TokenId> {
    text.trim_matches(|c: char| !c.is_alphanumeric()).split('-').next()?.parse().ok()
}

fn check_name(name: &str) -> Result<()> {
    if !(1..=TOKEN_NAME_CHARS_MAX).contains(&name.chars().count()) || name.contains(controls_terminal) {
        let rule = format!("the name of a token has 1 to {TOKEN_NAME_CHARS_MAX} characters, and no control character");
        return Err(invalid(rule));
    }
    if token_id_in(name).is_some() {
        return Err(invalid("the name of a token must not begin like its id, with 8 hexadecimal digits"));
    }
    Ok(())
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_text_that_cannot_be_taken_for_an_id() {
        for name in ["vision", "team 7/größe", "2024", "20240101x", "é".repeat(64).as_str()] {
            check_name(name).expect(name);
        }
        for name in ["", "a\nb", "a\u{202e}b", "deadbeef", "20240101-run", "x".repeat(65).as_str()] {
            assert_eq!(check_name(name).expect_err(name).kind(), ErrorKind::InvalidInput);
        }
    }

    #[test]
    fn a_scope_decides_whether_clients_can_write() {
        let [writer, reader] = [ClientAccess::ReadWrite, ClientAccess::ReadOnly].map(TokenGrant::Client);
        let (named, reading) = (TokenOptions::default().name("a"), TokenOptions::default().read("/a"));
        let writing = reading.clone().write("/b");
        for (options, grant, expected) in [
            (&named, writer, Some(writer)),
            (&named, TokenGrant::Store, Some(TokenGrant::Store)),
            (&reading, writer, Some(reader)),
            (&reading, reader, Some(reader)),
            (&reading, TokenGrant::Admin, None),
            (&writing, writer, Some(writer)),
            (&writing, reader, None),
        ] {
            assert_eq!(options.narrowed(grant).ok(), expected, "{options:?} for {grant}");
        }
    }
}
