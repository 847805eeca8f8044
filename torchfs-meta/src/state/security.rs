//! Tokens and access rules: which connections the nodes accept.

use super::EntryTimes;
use super::levels::{FORMAT_LEVEL_0_4, FORMAT_LEVEL_SCOPES};
use super::quota::DirectoryPaths;
use super::totals::node_records;
use super::tx::{Tx, TxResult, decode, fail};
use super::{inode, keys, scope, tree_totals};
use crate::kv::{KvRead, WriteBatch};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use torchfs_protocol::meta::{FORMAT_LEVEL_14, RestoredBackup, Timestamp};
use torchfs_protocol::security::{
    AuthorityPem, ClientAccess, NewToken, PublicKey, Role, ScopeDirectory, SecurityOp, SecurityState, Subject,
    TokenDescription, TokenGrant, TokenId, TokenRecord, TokenSecret, unknown_token,
};
use torchfs_protocol::share::fits_share;
use torchfs_protocol::text::printable;
use torchfs_protocol::{ErrorKind, Result};

/// The limit of tokens. Those of clients and all others have a share each, so new nodes find room. All tokens are read when
/// one is created, and listed for each storage node.
const TOKENS_MAX: usize = 4096;

/// Maximum number of revoked tokens that have left a full table. Each change of a token reads their ids.
pub(super) const RETIRED_MAX: usize = 65_536;

/// A revoked token is evicted for a new one this long after its last use. Its certificates have expired by then.
pub(super) const REVOKED_TOKEN_KEPT: Duration = Duration::from_secs(367 * 24 * 3600);

/// Limits of the name and the scope of a token. Each request of its clients reads them.
const NAME_CHARS_MAX: usize = 64;
const SCOPE_DIRECTORIES_MAX: usize = 64;
const SCOPE_PATH_BYTES_MAX: usize = 4096;

/// Revoked tokens that have left the table, each with the time at which its certificates have expired.
type RetiredTokens = BTreeMap<TokenId, Timestamp>;

/// What every metadata node enforces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessRules {
    /// Whether connections without TLS are possible; `None` if the cluster has no rules.
    pub allows_plain: Option<bool>,
    /// Tokens whose certificates are refused.
    pub revoked: BTreeSet<TokenId>,
    /// The authority that the nodes copy, after an upgrade or a replacement.
    pub authority: Option<AuthorityPem>,
}

/// Reads the access rules.
pub fn access_rules(view: &dyn KvRead) -> Result<AccessRules> {
    Ok(rules(&Tx::new(view))?)
}

pub(super) fn rules(tx: &Tx<'_>) -> TxResult<AccessRules> {
    let revoked = tokens(tx)?.into_iter().filter(|(_, record)| record.is_revoked()).map(|(id, _)| id);
    let allows_plain = tx.get(&keys::plain_access())?;
    let authority = match tx.get(&keys::replacement_authority())? {
        None => tx.get(&keys::authority())?,
        replaced => replaced,
    };
    Ok(AccessRules { allows_plain, revoked: revoked.chain(retired(tx)?.into_keys()).collect(), authority })
}

/// Whether a batch may change the result of [`access_rules`].
pub fn changes_access(batch: &WriteBatch) -> bool {
    let is_rule = |key: &[u8]| key.first().is_some_and(|table| [keys::TOKENS, keys::ACCESS].contains(table));
    batch.changes.iter().any(|(key, _)| is_rule(key))
}

/// Checks the secret and the kind of a token. [`InternalOp::UseToken`](torchfs_protocol::meta::InternalOp::UseToken)
/// checks the rest.
pub fn check_token(view: &dyn KvRead, id: TokenId, secret: &TokenSecret, role: Role) -> Result<Role> {
    let record: Option<TokenRecord> = Tx::new(view).get(&keys::token(id))?;
    record.ok_or_else(|| unknown_token(id))?.check(id, secret, role)
}

pub(super) fn tokens(tx: &Tx<'_>) -> TxResult<Vec<(TokenId, TokenRecord)>> {
    let table = tx.scan(&[keys::TOKENS], &[keys::TOKENS + 1], usize::MAX)?;
    table.iter().map(|(key, bytes)| Ok((keys::token_id(key)?, decode(key, bytes)?))).collect()
}

/// Makes the storage nodes ask for the revoked tokens. They learn the version of the map with each heartbeat.
pub(super) fn announce_revocations(tx: &mut Tx<'_>) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_14 {
        return Ok(());
    }
    inode::edit_counters(tx, |counters| counters.map_version.0 += 1)
}

pub(super) fn retired(tx: &Tx<'_>) -> TxResult<RetiredTokens> {
    Ok(tx.get(&keys::retired_tokens())?.unwrap_or_default())
}

/// The access rules and tokens, without secrets. A cluster without rules allows plain connections.
pub fn security_state(view: &dyn KvRead) -> Result<SecurityState> {
    let tx = Tx::new(view);
    let allows_plain: Option<bool> = tx.get(&keys::plain_access())?;
    let mut state = SecurityState::new(allows_plain.unwrap_or(true), tokens(&tx)?);
    state.revoked.extend(retired(&tx)?.into_keys());
    if let Some(since) = tx.get(&keys::listed_access())? {
        state.end_unlisted_access(since);
    }
    Ok(state)
}

/// Whether a certificate is refused because a confirmed restore has lost its token: see
/// [`SecurityState::lists_all_access`].
pub(crate) fn is_unlisted(view: &dyn KvRead, subject: &Subject) -> Result<bool> {
    let tx = Tx::new(view);
    Ok(subject.token != TokenId::NONE
        && tx.get::<Timestamp>(&keys::listed_access())?.is_some()
        && tx.get::<TokenRecord>(&keys::token(subject.token))?.is_none()
        && !node_records(&tx)?.iter().any(|node| subject.role == Role::Store(node.uuid)))
}

pub(super) fn change(tx: &mut Tx<'_>, times: EntryTimes, op: &SecurityOp) -> TxResult<()> {
    match op {
        SecurityOp::CreateToken(token) => create_token(tx, times.wall, token),
        SecurityOp::RevokeToken(id) => {
            let Some(mut record) = tx.get::<TokenRecord>(&keys::token(*id))? else {
                if retired(tx)?.contains_key(id) {
                    return Ok(());
                }
                return fail(ErrorKind::NotFound, format!("there is no token {id}"));
            };
            record.revoke(times.wall);
            announce_revocations(tx)?;
            tx.put(keys::token(*id), &record)
        }
        SecurityOp::SetPlainAccess(allows_plain) => {
            if !allows_plain {
                tx.delete(keys::authority());
            }
            tx.put(keys::plain_access(), allows_plain)
        }
        SecurityOp::ReplaceAuthority(authority) => tx.put(keys::replacement_authority(), authority),
    }
}

fn create_token(tx: &mut Tx<'_>, now: Timestamp, token: &NewToken) -> TxResult<()> {
    if token.id == TokenId::NONE {
        return fail(ErrorKind::InvalidInput, format!("{} is not the id of a token", token.id));
    }
    let tokens = tokens(tx)?;
    let needs_room = tokens.len() >= TOKENS_MAX && tx.format_level()? >= FORMAT_LEVEL_SCOPES;
    let (obsolete, mut known): (Vec<_>, Vec<_>) = tokens.into_iter().partition(|(id, record)| {
        let is_unused = || record.listed(*id).last_used.is_none_or(|used| now > used.plus(REVOKED_TOKEN_KEPT));
        record.is_obsolete(now) || (needs_room && record.is_revoked() && is_unused())
    });
    if known.iter().any(|(id, _)| *id == token.id) || retired(tx)?.get(&token.id).is_some_and(|until| now <= *until) {
        return fail(ErrorKind::Exists, format!("there is already a token {}", token.id));
    }
    if tx.format_level()? >= FORMAT_LEVEL_0_4 {
        retire_revoked(tx, now, &mut known)?;
        check_share(token.grant, &known)?;
    } else if known.len() >= TOKENS_MAX {
        return fail(ErrorKind::TooLarge, format!("the cluster has {TOKENS_MAX} tokens, and more are not possible"));
    }
    obsolete.into_iter().try_for_each(|(id, _)| delete_token(tx, id))?;
    tx.put(keys::token(token.id), &TokenRecord::new(token, now))
}

fn delete_token(tx: &mut Tx<'_>, id: TokenId) -> TxResult<()> {
    tx.delete(keys::token(id));
    if tx.get::<TokenDescription>(&keys::token_description(id))?.is_some() {
        tx.delete(keys::token_description(id));
    }
    Ok(())
}

/// Keeps only the ids of the revoked tokens, if the table is full. Forgets the ids whose certificates have expired.
fn retire_revoked(tx: &mut Tx<'_>, now: Timestamp, known: &mut Vec<(TokenId, TokenRecord)>) -> TxResult<()> {
    let before = retired(tx)?;
    let mut retired = before.clone();
    retired.retain(|_, until| now <= *until);
    let room = if known.len() >= TOKENS_MAX { RETIRED_MAX.saturating_sub(retired.len()) } else { 0 };
    for (id, record) in known.extract_if(.., |(_, record)| record.is_revoked()).take(room) {
        retired.insert(id, record.listed(id).last_used.unwrap_or(now).plus(REVOKED_TOKEN_KEPT));
        delete_token(tx, id)?;
    }
    if retired == before { Ok(()) } else { tx.put(keys::retired_tokens(), &retired) }
}

fn check_share(grant: TokenGrant, known: &[(TokenId, TokenRecord)]) -> TxResult<()> {
    let is_of_clients = |grant| matches!(grant, TokenGrant::Client(_));
    let own =
        known.iter().filter(|(id, record)| is_of_clients(record.listed(*id).grant) == is_of_clients(grant)).count();
    if fits_share(TOKENS_MAX, own + 1, known.len() + 1) {
        return Ok(());
    }
    let kind = if is_of_clients(grant) { "clients" } else { "nodes and administrators" };
    let message = format!("the cluster has {own} tokens of {kind}, and more are not possible: revoke some");
    fail(ErrorKind::TooLarge, message)
}

/// See [`FeatureOp::CreateToken`](torchfs_protocol::meta::FeatureOp::CreateToken).
pub(super) fn create_described(
    tx: &mut Tx<'_>,
    now: Timestamp,
    token: &NewToken,
    description: &TokenDescription,
) -> TxResult<()> {
    let is_name =
        |name: &String| (1..=NAME_CHARS_MAX).contains(&name.chars().count()) && printable(name.as_bytes()) == *name;
    if !description.name.as_ref().is_none_or(is_name) {
        let message =
            format!("the name of a token must have 1 to {NAME_CHARS_MAX} characters, and no control characters");
        return fail(ErrorKind::InvalidInput, message);
    }
    let directories = &description.scope;
    if directories.len() > SCOPE_DIRECTORIES_MAX
        || directories.iter().map(|directory| directory.path.len()).sum::<usize>() > SCOPE_PATH_BYTES_MAX
    {
        let message = format!(
            "a scope can have at most {SCOPE_DIRECTORIES_MAX} directories, with {SCOPE_PATH_BYTES_MAX} bytes in their paths"
        );
        return fail(ErrorKind::TooLarge, message);
    }
    let mut seen = BTreeSet::new();
    for directory in directories {
        // Files from before the count do not lead to their directories.
        tree_totals::require_complete(tx)?;
        inode::directory(tx, directory.ino)?;
        let fault = match token.grant {
            _ if !seen.insert(directory.ino) => "the directory is in the scope twice",
            TokenGrant::Client(ClientAccess::ReadOnly) if directory.is_writable => "the token is read-only",
            TokenGrant::Client(_) => continue,
            TokenGrant::Meta | TokenGrant::Store | TokenGrant::Admin => "only the token of a client can have a scope",
        };
        return fail(ErrorKind::InvalidInput, format!("{directory}: {fault}"));
    }
    create_token(tx, now, token)?;
    tx.put(keys::token_description(token.id), description)
}

/// The directories to which the certificates of a token are limited. Empty if they are not.
pub(crate) fn scope_of(view: &dyn KvRead, token: TokenId) -> Result<Vec<ScopeDirectory>> {
    let description: Option<TokenDescription> = Tx::new(view).get(&keys::token_description(token))?;
    Ok(description.unwrap_or_default().scope)
}

/// See [`FeatureOp::RecoverScope`](torchfs_protocol::meta::FeatureOp::RecoverScope). The token gets no record, so the
/// confirmation ends it.
pub(super) fn recover_scope(tx: &mut Tx<'_>, token: TokenId, certified: &[ScopeDirectory]) -> TxResult<()> {
    if tx.get::<RestoredBackup>(&keys::restored_backup())?.is_none()
        || tx.get::<TokenDescription>(&keys::token_description(token))?.is_some()
    {
        return Ok(());
    }
    tree_totals::require_complete(tx)?;
    let (mut scope, mut names) = (certified.to_vec(), DirectoryPaths::default());
    for directory in &mut scope {
        // No later inode gets the number of a directory that was lost.
        directory.path = match inode::is_named_directory(tx, directory.ino)? {
            true => String::from_utf8_lossy(&names.path(tx, directory.ino, "")?).into_owned(),
            false => "a directory that the backup lacks".to_owned(),
        };
    }
    tx.put(keys::token_description(token), &TokenDescription::new(None, scope))
}

/// Forgets the recovered scopes of tokens that have no record.
pub(super) fn forget_recovered_scopes(tx: &mut Tx<'_>) -> TxResult<()> {
    let prefix = keys::token_descriptions();
    for (key, _) in tx.scan(&prefix, &keys::end_of(&prefix), usize::MAX)? {
        if tx.get::<TokenRecord>(&keys::token(keys::token_id(&key)?))?.is_none() {
            tx.delete(key);
        }
    }
    Ok(())
}

/// The names and scopes of tokens, with the present paths. A client with a scope gets only its own.
pub(super) fn descriptions(tx: &Tx<'_>) -> TxResult<Vec<(TokenId, TokenDescription)>> {
    let prefix = tx.scope.as_ref().map_or_else(keys::token_descriptions, |scope| keys::token_description(scope.token));
    let (mut found, mut names) = (Vec::new(), DirectoryPaths::default());
    for (key, bytes) in tx.scan(&prefix, &keys::end_of(&prefix), 2 * TOKENS_MAX)? {
        let mut description: TokenDescription = decode(&key, &bytes)?;
        scope::mark_removed(tx, &mut description)?;
        for directory in description.scope.iter_mut().filter(|directory| !directory.is_removed) {
            directory.path = String::from_utf8_lossy(&names.path(tx, directory.ino, &directory.path)?).into_owned();
        }
        found.push((keys::token_id(&key)?, description));
    }
    Ok(found)
}

pub(super) fn use_token(tx: &mut Tx<'_>, times: EntryTimes, id: TokenId, key: Option<&PublicKey>) -> TxResult<()> {
    let mut record: TokenRecord = tx.get(&keys::token(id))?.ok_or_else(|| unknown_token(id))?;
    match key {
        Some(key) => record.note_use(id, key, times.wall)?,
        None => record.note_renewal(id, times.wall)?,
    }
    tx.put(keys::token(id), &record)
}

/// See [`InternalOp::ShareAuthority`](torchfs_protocol::meta::InternalOp::ShareAuthority).
pub(super) fn share_authority(tx: &mut Tx<'_>, authority: &AuthorityPem) -> TxResult<()> {
    if tx.get::<bool>(&keys::plain_access())?.is_some() {
        return Ok(());
    }
    tx.put(keys::plain_access(), &true)?;
    tx.put(keys::authority(), authority)
}
