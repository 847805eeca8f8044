//! Obtains what a metadata node with a new data directory lacks: the certificate authority, and the other metadata
//! nodes if `--peers` does not name them.
//!
//! The node with the lowest id creates it. The others get a copy: with a token, or with an administrator's credentials
//! on the same machine.

use crate::args::{GlobalArgs, MetaNodeArgs, Peers};
use crate::cmd::clusters::given_metas;
use crate::exit::{CommandError, CommandResult};
use std::io::IsTerminal;
use std::time::Duration;
use torchfs_core::meta::{MembersReply, MembersRequest, MetaStore};
use torchfs_core::rpc::{self, Endpoint, MetaClient, Security};
use torchfs_core::security::{
    AuthorityFingerprint, CertificateAuthority, Encryption, JoinToken, Keyring, KnownCluster, Role, Subject, TlsConfig,
    TlsCredentials, TokenId,
};
use torchfs_core::text::shell_quoted;
use torchfs_core::{ClusterId, Error, ErrorKind, IoContext, MetaId, Result, private_dir};
use torchfs_meta::{MetaConfig, MetaNode, authority};

/// Pause between attempts to reach another metadata node.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Attempts after which the log says what the node waits for.
const QUIET_ATTEMPTS: u32 = 10;

/// Returns the authority of a new node; `None` if the cluster uses no certificates, or if the data directory has it.
pub async fn obtain(global: &GlobalArgs, args: &MetaNodeArgs) -> CommandResult<Option<CertificateAuthority>> {
    if args.insecure || !is_new(args)? {
        return Ok(None);
    }
    let others = others(global, args)?;
    let is_first = args.peers.as_ref().is_some_and(|peers| peers.keys().next() == Some(&MetaId(args.id)));
    let obtained = match (&args.join, &args.peers) {
        (Some(token), _) => Some(join(token, args).await?),
        (None, Some(peers)) if is_first && !has_cluster(&others).await => Some(create(args, peers)?),
        (None, _) => copy(args, &others).await?,
    };
    if let Some(authority) = &obtained {
        // Before the node listens, so that other nodes on this machine find the credentials.
        let addrs = args.peers.as_ref().map_or(others, |peers| peers.values().cloned().collect());
        save_credentials(addrs, authority);
    }
    Ok(obtained)
}

/// The addresses of other nodes.
fn others(global: &GlobalArgs, args: &MetaNodeArgs) -> CommandResult<Vec<String>> {
    let others: Vec<String> = match (&args.peers, &args.join) {
        (Some(peers), _) => peers.iter().filter(|(id, _)| id.0 != args.id).map(|(_, addr)| addr.clone()).collect(),
        (None, Some(token)) if global.meta.is_empty() => token.metadata_addrs.clone(),
        (None, _) => given_metas(global),
    };
    if others.is_empty() && args.peers.is_none() {
        let failure = CommandError::usage("a new metadata node needs --peers, or --join with a token");
        return Err(failure.hint("`torchfs meta add` prints the command for a node that joins a running cluster"));
    }
    Ok(others)
}

/// Asks a running cluster for its metadata nodes.
pub async fn find_peers(
    global: &GlobalArgs,
    args: &MetaNodeArgs,
    authority: Option<&CertificateAuthority>,
) -> CommandResult<Peers> {
    let (others, stored) = (others(global, args)?, authority::load(&args.data)?);
    let endpoint = match authority.or(stored.as_ref()) {
        Some(authority) => {
            let role = Role::Meta(MetaId(args.id));
            let subject = Subject { cluster: authority.cluster(), role, token: TokenId::NONE };
            let tls = TlsConfig::new(TlsCredentials::issued_by(authority, &subject)?, global.encryption)?;
            Endpoint::default().secured(Security::from(tls))
        }
        None => Endpoint::default(),
    };
    let peers = retry("the metadata leader", async || find_members(&others, endpoint.clone()).await).await?;
    if peers.contains_key(&MetaId(args.id)) {
        return Ok(peers);
    }
    let failure = CommandError::usage(format!("the cluster has no metadata node {}", args.id));
    Err(failure.hint("add it first: torchfs meta add HOST:PORT"))
}

async fn find_members(addrs: &[String], endpoint: Endpoint) -> Result<Peers> {
    let cluster = MetaClient::connect(addrs.to_vec(), endpoint).await?;
    match cluster.change_members(MembersRequest::List).await? {
        MembersReply::Members { members, .. } => {
            Ok(members.into_iter().map(|member| (member.status.id, member.status.addr)).collect())
        }
        _ => Err(Error::new(ErrorKind::Protocol, "the metadata leader answered with another kind of message")),
    }
}

fn is_new(args: &MetaNodeArgs) -> Result<bool> {
    match std::fs::read_dir(&args.data) {
        Ok(mut entries) => Ok(entries.next().is_none()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error).io(|| format!("read {}", args.data.display())),
    }
}

/// Whether another metadata node runs already. Then the data directory of this one was lost.
async fn has_cluster(others: &[String]) -> bool {
    for addr in others {
        if rpc::authority_at(addr).await.is_ok() {
            return true;
        }
    }
    false
}

fn create(args: &MetaNodeArgs, peers: &Peers) -> Result<CertificateAuthority> {
    let authority = CertificateAuthority::create(ClusterId::random())?;
    if peers.len() > 1
        && let Err(error) = show_join_lines(&authority, &join_lines(&authority, args, peers))
    {
        tracing::warn!("cannot save the tokens for the other metadata nodes: {error}");
    }
    Ok(authority)
}

/// The commands with which the other metadata nodes join. They contain secrets.
fn join_lines(authority: &CertificateAuthority, args: &MetaNodeArgs, peers: &Peers) -> String {
    let all: Vec<String> = peers.iter().map(|(id, addr)| format!("{id}={addr}")).collect();
    let mut lines = String::new();
    for (id, addr) in peers.iter().filter(|(id, _)| id.0 != args.id) {
        let token = JoinToken {
            id: TokenId::NONE,
            secret: authority.founding_secret(*id),
            authority: AuthorityFingerprint::of(authority.certificate()),
            metadata_addrs: vec![peers[&MetaId(args.id)].clone()],
        };
        let [addr, peers, token] = [addr, &all.join(","), &token.to_string()].map(shell_quoted);
        lines += &format!("  torchfs meta --id {id} --listen {addr} --peers {peers} --data DIR --join {token}\n");
    }
    lines
}

/// Prints the lines on a terminal. The output of a service ends in a log, so they go to a private file instead.
fn show_join_lines(authority: &CertificateAuthority, lines: &str) -> Result<()> {
    if std::io::stdout().is_terminal() {
        println!("The other metadata nodes join with these lines. Each works once.\n{lines}");
        return Ok(());
    }
    let directory = Keyring::of_user()?.directory().to_owned();
    private_dir::make_private(&directory)?;
    let file = directory.join(format!("{}.join", authority.cluster()));
    private_dir::replace_file(&file, &file.with_extension("join-new"), lines.as_bytes())?;
    tracing::info!("the other metadata nodes join with the lines in {}; each works once", file.display());
    Ok(())
}

async fn join(token: &JoinToken, args: &MetaNodeArgs) -> Result<CertificateAuthority> {
    let role = Role::Meta(MetaId(args.id));
    retry("the metadata nodes in --join", async || parse(rpc::join(token, role).await?.1)).await
}

/// Copies the authority from another node with the credentials of this user. Returns `None` if the other nodes use no
/// certificates.
async fn copy(args: &MetaNodeArgs, others: &[String]) -> Result<Option<CertificateAuthority>> {
    let role = Role::Meta(MetaId(args.id));
    let copied = async || {
        let mut failure = Error::new(ErrorKind::Unavailable, "no other metadata node answers");
        for addr in others {
            match rpc::authority_at(addr).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::Protocol => return Ok(None),
                Err(error) => {
                    failure = error;
                    continue;
                }
            }
            let endpoint =
                Endpoint::of_client(std::slice::from_ref(addr), &Keyring::of_user()?, Encryption::Always).await?;
            if !endpoint.uses_tls() {
                return Err(no_token(addr));
            }
            return parse(rpc::renew(std::slice::from_ref(addr), &endpoint, role).await?.1).map(Some);
        }
        Err(failure)
    };
    retry("another metadata node, or a token for --join", copied).await
}

fn no_token(addr: &str) -> Error {
    let message = format!(
        "{addr} requires a token: pass --join with the token that the first metadata node printed, or with the output \
         of 'torchfs token create meta'"
    );
    Error::new(ErrorKind::PermissionDenied, message)
}

fn parse(authority: Option<String>) -> Result<CertificateAuthority> {
    let text = authority.ok_or_else(|| Error::new(ErrorKind::Protocol, "the metadata node sent no authority"))?;
    CertificateAuthority::from_pem(&text)
}

async fn retry<T>(waiting_for: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut attempts = 0;
    loop {
        match attempt().await {
            Err(error) if error.kind().is_transient() => {
                attempts += 1;
                if attempts == QUIET_ATTEMPTS {
                    tracing::warn!("waiting for {waiting_for}: {error}");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            done => return done,
        }
    }
}

/// Waits until a cluster of an earlier release gets an authority, and saves credentials then. Never returns.
pub async fn save_new_credentials(config: &MetaConfig, node: &MetaNode) {
    let mut security = node.security();
    let had_authority = security.borrow().tls.is_some();
    if !had_authority && security.wait_for(|security| security.tls.is_some()).await.is_ok() {
        save_current_credentials(config, node);
    }
    std::future::pending().await
}

/// Saves credentials with the present addresses of the metadata nodes, if the cluster has an authority.
pub fn save_current_credentials(config: &MetaConfig, node: &MetaNode) {
    match authority::load(&config.data) {
        Ok(Some(authority)) => {
            save_credentials(node.consensus().members().addrs.into_values().collect(), &authority);
        }
        Ok(None) => {}
        Err(error) => tracing::warn!("cannot save credentials for this user: {error}"),
    }
}

/// Gives the user of this process an administrator's access. The authority on the same disk gives it anyway. Each start
/// renews the credentials. Only a new cluster becomes the default. The user of a service may have no home directory, and
/// does not need credentials.
fn save_credentials(addrs: Vec<String>, authority: &CertificateAuthority) {
    let save = || {
        let (keyring, known) = (Keyring::of_user()?, KnownCluster::administered(authority, addrs)?);
        let default = || Ok::<_, Error>(keyring.contexts()?.into_iter().next());
        let before = default()?;
        keyring.renew(&known)?;
        Ok::<_, Error>((before, default()?))
    };
    match save() {
        Ok((before, Some(now))) if before.as_ref().is_none_or(|before| before.cluster != now.cluster) => {
            let previous = before.and_then(|before| before.metadata_addrs.into_iter().next());
            let previous = previous
                .map(shell_quoted)
                .map(|addr| format!("; `torchfs connect --default {addr}` returns to the previous one"));
            let addrs = now.metadata_addrs.join(",");
            tracing::info!("commands of this user use the cluster at {addrs} now{}", previous.unwrap_or_default());
        }
        Ok(_) => {}
        Err(error) => tracing::warn!("cannot save credentials for this user: {error}"),
    }
}
