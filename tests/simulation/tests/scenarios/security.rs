//! Metadata nodes with certificates: the first start, tokens, revocation, and the upgrade of a cluster without
//! certificates.

use crate::cluster::{TIMEOUT, TestCluster, mkdir, names, until};
use crate::seeded::scenario;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_meta::{MetaNode, MetaSettings, authority};
use torchfs_protocol::meta::{MetaOp, MetaSession, MetaStore};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::rpc::{Endpoint, MetaClient, MetaFault, Peer, are_outdated, renew};
use torchfs_protocol::security::{
    AuthorityPem, CertificateAuthority, CertificateId, ClientAccess, Encryption, JoinReply, JoinRequest, NewToken,
    PendingKey, Role, SecurityOp, Subject, TlsConfig, TlsCredentials, TokenGrant, TokenId, TokenSecret,
};
use torchfs_protocol::{ClusterId, Error, ErrorKind, MetaId, NodeUuid};

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Starts nodes with certificates.
async fn start(count: u64) -> (TestCluster, Arc<CertificateAuthority>) {
    let authority = Arc::new(CertificateAuthority::create(ClusterId(0xc1)).expect("creates"));
    let cluster =
        TestCluster { authority: Some(authority.clone()), ..TestCluster::new(count, MetaSettings::default()) };
    (cluster.started().await, authority)
}

fn endpoint(credentials: TlsCredentials) -> Endpoint {
    Endpoint::default().secured(TlsConfig::new(credentials, Encryption::default()).expect("credentials"))
}

async fn session(cluster: &TestCluster, endpoint: Endpoint) -> MetaSession {
    MetaSession::new(cluster.client_with(endpoint).await as Arc<dyn MetaStore>)
}

async fn administrator(cluster: &TestCluster, authority: &CertificateAuthority) -> MetaSession {
    let subject = Subject { cluster: authority.cluster(), role: Role::Admin, token: TokenId::NONE };
    session(cluster, endpoint(TlsCredentials::issued_by(authority, &subject).expect("issues"))).await
}

/// Waits until a new cluster can store tokens. Its leader raises the format level, founds it, and then records its rules.
async fn founded(cluster: &TestCluster, authority: &CertificateAuthority) -> MetaSession {
    let session = administrator(cluster, authority).await;
    let has_rules = |node: &MetaNode| node.state().access_rules().borrow().allows_plain.is_some();
    until("the cluster has access rules", async || cluster.nodes.values().all(has_rules)).await;
    session
}

/// Waits until all nodes have certificates of an authority, and trust the same ones.
async fn adopted(cluster: &TestCluster, authority: &CertificateAuthority) {
    let uses = |node: &MetaNode| {
        node.security().borrow().tls.as_ref().is_some_and(|tls| tls.authority() == authority.certificates())
    };
    until("the nodes use the authority", async || cluster.nodes.values().all(uses)).await;
}

/// Asks the leader for a certificate.
async fn join(
    cluster: &TestCluster,
    role: Role,
    token: Option<(TokenId, TokenSecret)>,
    peer: Peer,
) -> Result<TlsCredentials, Error> {
    let pending = PendingKey::generate().expect("a key");
    let request = JoinRequest { role, key: pending.public_key(), token };
    let reply = ask(cluster, request, peer).await?;
    assert_eq!(reply.authority_pem.is_some(), matches!(role, Role::Meta(_)), "only metadata nodes get the key");
    pending.certified(reply.certificate, &reply.authority)
}

async fn ask(cluster: &TestCluster, request: JoinRequest, peer: Peer) -> Result<JoinReply, Error> {
    let begin = Instant::now();
    loop {
        for node in cluster.nodes.values() {
            match node.service().join(request.clone(), peer).await {
                Ok(reply) => return Ok(reply),
                Err(MetaFault::Failed(error)) => return Err(error),
                Err(MetaFault::NotLeader(_)) => {}
            }
        }
        assert!(begin.elapsed() < TIMEOUT, "no node leads");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn denied<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str) {
    let error = result.expect_err("refused");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert!(error.to_string().contains(reason), "{error}");
}

#[test]
fn a_client_needs_a_certificate_and_loses_access_when_it_is_revoked() {
    scenario(async {
        let (cluster, authority) = start(3).await;
        let admin = founded(&cluster, &authority).await;
        assert_eq!(admin.status().await.expect("status").cluster, authority.cluster());
        let addrs = cluster.addrs();
        denied(MetaClient::connect(addrs, Endpoint::default()).await, "certificate");

        let (token, secret) = NewToken::generate(TokenGrant::Client(ClientAccess::ReadWrite), DAY);
        let id = token.id;
        admin.change_security(SecurityOp::CreateToken(token)).await.expect("creates");
        let role = Role::Client(ClientAccess::ReadWrite);
        let credentials = join(&cluster, role, Some((id, secret)), Peer::Unknown).await.expect("joins");
        let client = session(&cluster, endpoint(credentials.clone())).await;
        mkdir(&client, "a").await;
        denied(client.change_security(SecurityOp::RevokeToken(id)).await, "administer");

        admin.change_security(SecurityOp::RevokeToken(id)).await.expect("revokes");
        for node in cluster.nodes.values() {
            let mut security = node.security();
            let revoked = security.wait_for(|security| security.revoked.contains(&id));
            // The limit is on the way from the leader's acknowledgement to all nodes.
            tokio::time::timeout(Duration::from_secs(10), revoked).await.expect("in time").expect("runs");
        }
        denied(client.status().await, "revoked");
        let peer = Peer::Certified(*credentials.subject(), CertificateId::of(&[]));
        denied(join(&cluster, role, None, peer).await, "revoked");
        assert_eq!(names(&admin).await.len(), 1);
    });
}

#[test]
fn tokens_are_refused_with_the_reason() {
    scenario(async {
        let (cluster, authority) = start(1).await;
        let admin = founded(&cluster, &authority).await;
        let create = async |grant, lifetime| {
            let (token, secret) = NewToken::generate(grant, lifetime);
            let id = token.id;
            admin.change_security(SecurityOp::CreateToken(token)).await.expect("creates");
            Some((id, secret))
        };
        let store = |number| Role::Store(NodeUuid(number));
        let token = create(TokenGrant::Store, DAY).await;
        denied(join(&cluster, Role::Admin, token, Peer::Unknown).await, "role 'administrator'");
        let credentials = join(&cluster, store(1), token, Peer::Unknown).await.expect("the first use");
        denied(join(&cluster, store(2), token, Peer::Unknown).await, "already used");
        denied(join(&cluster, store(1), None, Peer::Unknown).await, "without a token");
        let wrong = token.map(|(id, _)| (id, TokenSecret([0; 16])));
        denied(join(&cluster, store(1), wrong, Peer::Unknown).await, "does not know token");
        let expired = create(TokenGrant::Store, Duration::ZERO).await;
        denied(join(&cluster, store(3), expired, Peer::Unknown).await, "expired");
        let stranger = create(TokenGrant::Meta, DAY).await;
        join(&cluster, Role::Meta(MetaId(9)), stranger, Peer::Unknown).await.expect_err("is not in --peers");

        let peer = Peer::Certified(*credentials.subject(), CertificateId::of(&[]));
        let renewed = join(&cluster, store(1), None, peer).await.expect("renews");
        assert_eq!(renewed.subject(), credentials.subject(), "the token stays");
        denied(join(&cluster, store(2), None, peer).await, "without a token");
        let listed = admin.security().await.expect("answers").tokens;
        let used = listed.iter().find(|listed| Some(listed.id) == token.map(|(id, _)| id)).expect("is listed");
        assert!(used.uses == 1 && used.last_used.is_some(), "{used:?}");
    });
}

#[test]
fn a_storage_node_that_joined_without_a_token_is_revoked_alone() {
    scenario(async {
        let (cluster, authority) = start(1).await;
        let admin = founded(&cluster, &authority).await;
        let subject = Subject { cluster: authority.cluster(), role: Role::Admin, token: TokenId::NONE };
        let administrator = Peer::Certified(subject, CertificateId::of(&[]));
        let mut nodes = Vec::new();
        for number in [1, 2] {
            let role = Role::Store(NodeUuid(number << 96));
            let joined = join(&cluster, role, None, administrator).await.expect("joins");
            let peer = Peer::Certified(*joined.subject(), CertificateId::of(&[]));
            let renewed = join(&cluster, role, None, peer).await.expect("renews");
            assert_eq!(renewed.subject(), joined.subject());
            nodes.push((session(&cluster, endpoint(joined)).await, renewed.subject().token, role, peer));
        }
        let listed: Vec<TokenId> =
            admin.security().await.expect("answers").tokens.iter().map(|token| token.id).collect();
        assert_eq!(listed, [nodes[0].1, nodes[1].1]);

        let renewed = join(&cluster, Role::Admin, None, administrator).await.expect("renews");
        let tokens = admin.security().await.expect("answers").tokens;
        assert!(
            tokens.iter().any(|token| token.id == renewed.subject().token),
            "administrators are listed too: {tokens:?}"
        );

        let (stolen, token, role, peer) = &nodes[0];
        admin.change_security(SecurityOp::RevokeToken(*token)).await.expect("revokes");
        until("the node loses access", async || stolen.status().await.is_err()).await;
        denied(stolen.status().await, "revoked");
        denied(join(&cluster, *role, None, *peer).await, "revoked");
        denied(join(&cluster, *role, None, administrator).await, "revoked");
        nodes[1].0.status().await.expect("the other node keeps access");
    });
}

#[test]
#[ignore = "long tier"]
fn the_first_node_admits_the_others_before_a_majority_exists() {
    scenario(async {
        let authority = Arc::new(CertificateAuthority::create(ClusterId(0xc1)).expect("creates"));
        let mut cluster = TestCluster::new(3, MetaSettings::default());
        cluster.authority = Some(authority.clone());
        cluster.restart(MetaId(1)).await;
        cluster.authority = None;
        let token = |id| Some((TokenId::NONE, authority.founding_secret(MetaId(id))));
        denied(join(&cluster, Role::Meta(MetaId(3)), token(2), Peer::Unknown).await, "not valid");
        denied(join(&cluster, Role::Admin, token(2), Peer::Unknown).await, "for a metadata node");
        for id in [MetaId(2), MetaId(3)] {
            let key = PendingKey::generate().expect("a key").public_key();
            let request = JoinRequest { role: Role::Meta(id), key, token: token(id.0) };
            let reply = ask(&cluster, request, Peer::Unknown).await.expect("joins");
            let received = CertificateAuthority::from_pem(&reply.authority_pem.expect("a key")).expect("parses");
            authority::save(&cluster.data(id), &received).expect("saves");
            cluster.restart(id).await;
        }
        let admin = founded(&cluster, &authority).await;
        assert!(!admin.security().await.expect("answers").allows_plain);
        mkdir(&admin, "a").await;
        denied(join(&cluster, Role::Meta(MetaId(2)), token(2), Peer::Unknown).await, "already joined");
    });
}

/// Starts three nodes without certificates, and restarts them without `--insecure`.
async fn upgraded() -> TestCluster {
    let mut cluster = TestCluster::start(3, MetaSettings::default()).await;
    mkdir(&cluster.session().await, "before").await;
    cluster.stop_all().await;
    cluster.is_insecure = false;
    let cluster = cluster.started().await;
    let has_certificate = |node: &MetaNode| node.security().borrow().tls.is_some();
    until("all nodes have certificates", async || cluster.nodes.values().all(has_certificate)).await;
    cluster
}

#[test]
#[ignore = "long tier"]
fn an_upgraded_cluster_gets_certificates_and_then_ends_plain_access() {
    scenario(async {
        let mut cluster = upgraded().await;
        let ids: Vec<MetaId> = cluster.peers.keys().copied().collect();
        let plain = cluster.session().await;
        mkdir(&plain, "after").await;
        let (uuid, domain) = (NodeUuid(7), FailureDomain::default());
        let register = MetaOp::Register { uuid, addr: "n1:1".to_owned(), domain, capacity_bytes: 1 << 30 };
        plain.apply(register).await.expect("registers");
        join(&cluster, Role::Store(uuid), None, Peer::Plain).await.expect("a registered storage node");
        denied(join(&cluster, Role::Store(NodeUuid(8)), None, Peer::Plain).await, "without a token");

        let file = cluster.data(ids[0]).join("authority.pem");
        assert_eq!(std::fs::metadata(file).expect("exists").permissions().mode() & 0o777, 0o600);
        let authority = authority::load(&cluster.data(ids[0])).expect("reads").expect("exists");
        let end = SecurityOp::SetPlainAccess(false);
        let follower = ids.iter().copied().find(|id| Some(*id) != cluster.nodes[id].leader()).expect("a follower");
        cluster.stop(follower).await;
        let admin = administrator(&cluster, &authority).await;
        let error = admin.change_security(end.clone()).await.expect_err("a node may have no certificate");
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
        cluster.restart(follower).await;
        until("plain access ends", async || admin.change_security(end.clone()).await.is_ok()).await;

        until("plain clients are refused", async || plain.status().await.is_err()).await;
        denied(plain.status().await, "certificate");
        assert_eq!(names(&admin).await.len(), 2);
        let leader = cluster.leader().await;
        cluster.kill(leader);
        mkdir(&admin, "without plain connections").await;
        cluster.restart(leader).await;
        cluster.settle().await;
        let shared = |node: &MetaNode| node.state().access_rules().borrow().authority.is_some();
        assert!(!cluster.nodes.values().any(shared), "the key stays in the files of the nodes only");
        cluster.stop_all().await;
        for id in ids {
            cluster.restart(id).await;
        }
        assert_eq!(names(&admin).await.len(), 3);
    });
}

#[test]
#[ignore = "long tier"]
fn a_leaked_authority_is_replaced_while_clients_continue() {
    scenario(async {
        let (mut cluster, first) = start(3).await;
        let admin = founded(&cluster, &first).await;
        let addrs = cluster.addrs();
        let replace = |authority: &CertificateAuthority| SecurityOp::ReplaceAuthority(AuthorityPem(authority.to_pem()));
        let stranger = CertificateAuthority::create(first.cluster()).expect("creates");
        let error = admin.change_security(replace(&stranger)).await.expect_err("replaces nothing");
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");

        let subject = Subject { cluster: first.cluster(), role: Role::Admin, token: TokenId::NONE };
        let leaked = TlsCredentials::issued_by(&first, &subject).expect("issues");
        let second = first.successor().expect("creates");
        admin.change_security(replace(&second)).await.expect("begins");
        adopted(&cluster, &second).await;
        assert!(are_outdated(&leaked, &addrs).await);
        let (renewed, _) = renew(&addrs, &endpoint(leaked.clone()), Role::Admin).await.expect("is still trusted");
        assert!(!are_outdated(&renewed, &addrs).await);
        assert!(admin.security().await.expect("answers").plain_peers.is_empty(), "the check needs no TLS");
        let restarted = *cluster.peers.keys().next().expect("a node");
        cluster.kill(restarted);
        cluster.restart(restarted).await;

        let last = second.without_previous();
        let client = session(&cluster, endpoint(renewed.clone())).await;
        client.change_security(replace(&last)).await.expect("ends");
        adopted(&cluster, &last).await;
        let error = MetaClient::connect(addrs.clone(), endpoint(leaked)).await.expect_err("is not trusted any more");
        assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");
        cluster.stop_all().await;
        for id in cluster.peers.keys().copied().collect::<Vec<_>>() {
            cluster.authority = None;
            cluster.restart(id).await;
        }
        mkdir(&session(&cluster, endpoint(renewed)).await, "a").await;
    });
}
