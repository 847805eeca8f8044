//! The requests about snapshots. Each may take long, so empty answers show the peer that the agent is working.

use crate::answer::{EntryErrors, RequestError, RequestResult, done, quoted};
use crate::frame::FrameStream;
use crate::indexes;
use crate::request::{AgentOp, AgentRequest, check_entries, required, required_path};
use crate::state::{AgentPeer, OWN_BYTES};
use crate::state_ids::state_ids;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use rustix::io::Errno;
use serde_json::json;
use std::fmt::Write;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use torchfs_core::{Client, Context, Error, ErrorKind, RemotePath, Result, SnapshotOptions};
use torchfs_protocol::IfFound;
use torchfs_protocol::backoff::Backoff;
use torchfs_protocol::meta::{FileKind, SnapshotInfo, SnapshotState, snapshot_name};
use torchfs_transfer::{
    IndexReport, RestoreOptions, TreeChangeKind, choose_restore_target, diff_trees, index_large_snapshot,
    index_snapshot, links_out_of, restore_snapshot,
};

/// Time between two empty answers.
const SIGN_INTERVAL: Duration = Duration::from_secs(2);

/// Paths of `find_snapshots` that are looked up at a time.
const LOOKUPS_AT_A_TIME: usize = 32;

/// How often `exist_ok` begins again, after the build of another program has left no snapshot.
const CREATE_ATTEMPTS: usize = 12;

/// How long `exist_ok` waits for the build of another program.
const BUILD_DEADLINE: Duration = Duration::from_secs(12 * 3600);

/// How long the agent tries to cancel the build of a peer that has gone.
const CANCEL_DEADLINE: Duration = Duration::from_secs(30);

/// The first and the longest pause between two looks at that build.
const POLL_PAUSES: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));

/// A list in a field of the answer. A long one is divided among several answers.
struct AnswerList<'a> {
    field: &'static str,
    items: String,
    earlier_answers: &'a mpsc::Sender<String>,
}

impl<'a> AnswerList<'a> {
    fn new(field: &'static str, earlier_answers: &'a mpsc::Sender<String>) -> Self {
        AnswerList { field, items: String::new(), earlier_answers }
    }

    async fn push(&mut self, item: String) {
        if self.items.len() >= OWN_BYTES {
            let header = format!(r#"{{"{}":[{}],"more":true}}"#, self.field, std::mem::take(&mut self.items));
            // The receiver outlives the work.
            self.earlier_answers.send(header).await.ok();
        }
        if !self.items.is_empty() {
            self.items.push(',');
        }
        self.items += &item;
    }

    fn into_last_answer(self) -> String {
        format!(r#"{{"{}":[{}],"more":false}}"#, self.field, self.items)
    }
}

/// Sends all answers but the last, which it returns. The work ends if the peer has gone.
pub async fn answer(peer: &AgentPeer, request: AgentRequest, stream: &mut FrameStream) -> io::Result<RequestResult> {
    let (sender, mut earlier_answers) = mpsc::channel::<String>(1);
    let own_build = OnceLock::new();
    let mut work: BoxFuture<'_, RequestResult> = match request.op {
        AgentOp::CreateSnapshot => create(peer, request, &own_build).boxed(),
        AgentOp::ProtectSnapshot | AgentOp::UnprotectSnapshot => set_protection(&peer.client, request).boxed(),
        AgentOp::FindSnapshots => find(&peer.client, request).boxed(),
        AgentOp::RemoveSnapshot => remove(&peer.client, request).boxed(),
        AgentOp::SnapshotDigest => digest(peer, request).boxed(),
        AgentOp::DiffSnapshot => diff(peer, request, AnswerList::new("differences", &sender)).boxed(),
        AgentOp::IndexSnapshot => index(peer, request).boxed(),
        AgentOp::OpenFrozen => open_frozen(&peer.client, request, AnswerList::new("groups", &sender)).boxed(),
        AgentOp::RestoreSnapshot => restore(peer, request).boxed(),
        _ => list(&peer.client, AnswerList::new("snapshots", &sender)).boxed(),
    };
    let last = loop {
        let header = tokio::select! {
            last = &mut work => break last,
            Some(header) = earlier_answers.recv() => header,
            () = sleep(SIGN_INTERVAL) => r#"{"more":true}"#.to_owned(),
        };
        if let Err(gone) = stream.answer(header).await {
            drop(work);
            if let Some(&number) = own_build.get() {
                // Nobody is left to tell that the snapshot was complete already.
                timeout(CANCEL_DEADLINE, Box::pin(peer.client.cancel_snapshot(number))).await.ok();
            }
            return Err(gone);
        }
    };
    while let Ok(header) = earlier_answers.try_recv() {
        stream.answer(header).await?;
    }
    Ok(last)
}

/// `own_build` gets the number of a build for which no other program waits.
async fn create(peer: &AgentPeer, request: AgentRequest, own_build: &OnceLock<u64>) -> RequestResult {
    let (source, label) = (required_path(request.path, "path")?, required(request.label, "label")?);
    peer.agent.appends.commit().await?;
    let mut options = SnapshotOptions::default();
    (options.message, options.is_protected) = (request.message, request.protect);
    let (snapshot, is_new) = if request.exist_ok {
        Box::pin(create_or_join(&peer.client, &source, &label, &options)).await?
    } else {
        let number = peer.client.begin_snapshot(source.as_slice(), &label, &options).await?;
        Box::pin(peer.client.wait_for_snapshot(*own_build.get_or_init(|| number), |_| {}))
            .await
            .map(|made| (made, true))?
    };
    // Of all machines that ask for the same snapshot, only its maker builds the index unasked.
    let indexed = match request.index {
        Some(true) => {
            let built = build_index(peer, &snapshot.path).await;
            Ok(Some(built.context(|| "the snapshot is made, but its index is not")?))
        }
        None if is_new => index_large_snapshot(&peer.client, &snapshot, Arc::default()).await,
        _ => Ok(None),
    };
    let index_warning = json!(match indexed {
        Ok(report) => report.as_ref().and_then(skipped_archives),
        Err(error) => Some(format!("the snapshot is made, but its index is not: {error}")),
    });
    let links = links_out_of(&peer.client, &snapshot.path).await;
    let links = links.context(|| "the snapshot is made, but its symbolic links could not be listed")?;
    let example = links.example.map_or_else(|| "null".to_owned(), |(path, _)| quoted(path.bytes()));
    let (snapshot, count) = (described(&snapshot), links.count);
    Ok(format!(
        r#"{{"snapshot":{snapshot},"outside_links":{count},"first_outside_link":{example},"index_warning":{index_warning}}}"#
    ))
}

/// If all ranks ask at once, the first one builds it, and the others find it.
async fn build_index(peer: &AgentPeer, path: &[u8]) -> Result<IndexReport> {
    let _turn = peer.agent.digest_turns.acquire().await;
    index_snapshot(&peer.client, path, Arc::default()).await
}

fn skipped_archives(report: &IndexReport) -> Option<String> {
    let ((path, reason), count) = (report.skipped.first()?, report.skipped.len());
    Some(format!(
        "the index is missing the members of {count} of the archives, so datasets read the headers themselves. \
         {path}: {reason}"
    ))
}

async fn index(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    identified(&peer.client, &path, request.id.as_deref()).await?;
    Ok(json!({ "index_warning": skipped_archives(&build_index(peer, &path).await?) }).to_string())
}

async fn open_frozen(client: &Client, request: AgentRequest, mut answer: AnswerList<'_>) -> RequestResult {
    let (fields, view) = indexes::open(client, request).await?;
    for group in view.as_ref().map_or(&[][..], |view| view.groups()) {
        answer.push(indexes::described(group)).await;
    }
    Ok(format!("{{{fields},{}", &answer.into_last_answer()[1..]))
}

/// Creates a snapshot, or returns the one that has its name or is about to get it. That one may have outlived its source.
/// Also returns whether it is new.
async fn create_or_join(
    client: &Client,
    source: &[u8],
    label: &str,
    options: &SnapshotOptions,
) -> Result<(SnapshotInfo, bool)> {
    let (path, ending) = path_of_snapshot(client, source, label).await?;
    let mut pauses = Backoff::new(POLL_PAUSES.0, POLL_PAUSES.1);
    for _ in 0..CREATE_ATTEMPTS {
        let occupant = client.lstat(&path).await.if_found()?;
        if occupant.as_ref().is_some_and(|attr| attr.kind == FileKind::Directory && attr.is_frozen())
            && let Some(mut found) = Box::pin(client.snapshot_info(path.as_slice())).await?
            && found.path.ends_with(&ending)
        {
            if options.is_protected && !found.is_protected {
                client.protect_snapshot(&path).await?;
                found.is_protected = true;
            }
            return Ok((found, false));
        }
        match client.begin_snapshot(source, label, options).await {
            Err(error) if error.kind() == ErrorKind::Exists && occupant.is_none() => {}
            number => return Box::pin(client.wait_for_snapshot(number?, |_| {})).await.map(|made| (made, true)),
        }
        let late = |_| Error::new(ErrorKind::Timeout, "another program has begun this snapshot, and it is not ready");
        timeout(BUILD_DEADLINE, wait_for_builds(client, &ending)).await.map_err(late)??;
        // The new name may not have reached the cache of this client yet.
        sleep(pauses.next_pause()).await;
    }
    Err(Error::new(ErrorKind::Conflict, "other programs keep beginning this snapshot, and their builds fail"))
}

/// A path that leads to the snapshot of `source` once it exists, and the end of that path from its last slash on.
async fn path_of_snapshot(client: &Client, source: &[u8], label: &str) -> Result<(Vec<u8>, Vec<u8>)> {
    let resolved = client.namespace().resolve(source).await?;
    let ending = [b"/".as_slice(), snapshot_name(resolved.name.as_ref(), label)?.as_bytes()].concat();
    let parent = if resolved.attr.is_some() {
        // The source may be a link into another directory.
        [source, b"/..".as_slice()].concat()
    } else {
        let last = source.iter().rposition(|&byte| byte != b'/').unwrap_or(0);
        source[..source[..last].iter().rposition(|&byte| byte == b'/').unwrap_or(0)].to_vec()
    };
    Ok(([parent.as_slice(), ending.as_slice()].concat(), ending))
}

/// Waits until no snapshot whose path has this end is queued or being built.
async fn wait_for_builds(client: &Client, ending: &[u8]) -> Result<()> {
    let mut pauses = Backoff::new(POLL_PAUSES.0, POLL_PAUSES.1);
    loop {
        let is_awaited = client.meta().snapshots().await?.iter().any(|snapshot| {
            matches!(snapshot.state, SnapshotState::Queued | SnapshotState::Building) && snapshot.path.ends_with(ending)
        });
        if !is_awaited {
            return Ok(());
        }
        sleep(pauses.next_pause()).await;
    }
}

async fn find(client: &Client, request: AgentRequest) -> RequestResult {
    let paths = required(request.paths, "paths")?;
    check_entries(paths.len())?;
    let lookups: Vec<_> =
        paths.into_iter().map(|path| async move { describe_around(client, &path.0).await }.boxed()).collect();
    let results: Vec<Result<String>> = stream::iter(lookups).buffered(LOOKUPS_AT_A_TIME).collect().await;
    let snapshots = results.iter().map(|result| result.as_deref().unwrap_or("null")).collect::<Vec<_>>().join(",");
    let errors = results.into_iter().collect::<EntryErrors>().header();
    let errors = errors.strip_prefix('{').unwrap_or(&errors);
    Ok(format!(r#"{{"snapshots":[{snapshots}],{errors}"#))
}

/// The snapshot that a path is in, as JSON with its `state_ids`.
async fn describe_around(client: &Client, path: &[u8]) -> Result<String> {
    let Some(snapshot) = client.snapshot_info(path).await? else { return Ok("null".to_owned()) };
    let mut object = described(&snapshot);
    let originals = client.snapshot_originals(path).await?;
    object.insert_str(1, &format!(r#""state_ids":{},"#, json!(state_ids(&snapshot.id(), &originals))));
    Ok(object)
}

async fn list(client: &Client, mut answer: AnswerList<'_>) -> RequestResult {
    for snapshot in client.snapshots().await? {
        answer.push(described(&snapshot)).await;
    }
    Ok(answer.into_last_answer())
}

async fn remove(client: &Client, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    identified(client, &path, request.id.as_deref()).await?;
    Box::pin(client.remove_snapshot(path.as_slice())).await?;
    Ok(done())
}

async fn set_protection(client: &Client, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    identified(client, &path, request.id.as_deref()).await?;
    match request.op {
        AgentOp::ProtectSnapshot => client.protect_snapshot(&path).await?,
        _ => client.unprotect_snapshot(&path).await?,
    }
    Ok(done())
}

async fn digest(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    let digest = match identified(&peer.client, &path, request.id.as_deref()).await?.digest {
        Some(stored) => hexadecimal(&stored),
        None => {
            // If all ranks ask at once, the first one reads the files, and the others find its result.
            let _turn = peer.agent.digest_turns.acquire().await;
            let root = identified(&peer.client, &path, request.id.as_deref()).await?.path;
            Box::pin(peer.client.snapshot_digest(root.as_slice())).await?.to_string()
        }
    };
    Ok(json!({ "digest": digest }).to_string())
}

async fn diff(peer: &AgentPeer, request: AgentRequest, mut answer: AnswerList<'_>) -> RequestResult {
    let _turn = peer.agent.tree_turns.acquire().await;
    let (snapshot, other) = trees(peer, request).await?;
    let other = other.unwrap_or_else(|| source_of(&snapshot).to_vec());
    let mut changes = Box::pin(diff_trees(&peer.client, snapshot, other, Arc::default())).await?;
    while let Some(change) = Box::pin(changes.next_change()).await? {
        let kind = match change.kind {
            TreeChangeKind::Added => "added",
            TreeChangeKind::Removed => "removed",
            TreeChangeKind::Type => "type",
            TreeChangeKind::Content => "content",
            TreeChangeKind::Attributes => "attributes",
            _ => "other",
        };
        let item = format!(r#"["{kind}",{}]"#, quoted(change.path.as_os_str().as_bytes()));
        answer.push(item).await;
    }
    Ok(answer.into_last_answer())
}

async fn restore(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let _turn = peer.agent.tree_turns.acquire().await;
    let is_forced = request.force;
    let (snapshot, to) = trees(peer, request).await?;
    let (snapshot, to) = (RemotePath::new(&snapshot), to.as_deref().map(RemotePath::new));
    let target = choose_restore_target(&peer.client, &snapshot, to.as_ref()).await?;
    if let Some(refusal) = target.refusal.filter(|_| !is_forced) {
        let message = format!("{}: {refusal}; `force` replaces its entries", target.path);
        return Err(RequestError::new(Errno::NOTEMPTY, message));
    }
    let _writing = peer.agent.writing.read().await;
    let report = Box::pin(restore_snapshot(&peer.client, snapshot, target.path, RestoreOptions::default())).await?;
    Box::pin(peer.client.sync()).await?;
    let count = report.copied.failed.len() + report.not_deleted.len();
    match report.copied.failed.into_iter().chain(report.not_deleted).next() {
        Some((path, error)) => {
            Err(error.context(format!("{count} of the entries are not restored, such as '{}'", path.display())).into())
        }
        None => Ok(done()),
    }
}

/// The path of a snapshot without its label.
fn source_of(root: &[u8]) -> &[u8] {
    &root[..root.iter().rposition(|&byte| byte == b'@').unwrap_or(root.len())]
}

/// The paths of the snapshot of a request, and of the other tree if it names one.
async fn trees(peer: &AgentPeer, request: AgentRequest) -> RequestResult<(Vec<u8>, Option<Vec<u8>>)> {
    let path = required_path(request.path, "path")?;
    let root = identified(&peer.client, &path, request.id.as_deref()).await?.path;
    if peer.client.stat(&path).await?.ino != peer.client.stat(&root).await?.ino {
        let (path, root) = (String::from_utf8_lossy(&path), String::from_utf8_lossy(&root));
        return Err(RequestError::invalid(format!("{path}: this is only a part of the snapshot {root}")));
    }
    let other = request.to.map(|to| to.0);
    if request.to_id.is_some() {
        identified(&peer.client, other.as_deref().unwrap_or(source_of(&root)), request.to_id.as_deref()).await?;
    }
    peer.agent.appends.commit().await?;
    Ok((root, other))
}

/// The snapshot that a path is in. Fails if it lacks the id that the request expects.
async fn identified(client: &Client, path: &[u8], id: Option<&str>) -> RequestResult<SnapshotInfo> {
    let shown = String::from_utf8_lossy(path);
    match (Box::pin(client.snapshot_info(path)).await?, id) {
        (Some(found), _) if id.is_none_or(|id| id == found.id()) => Ok(found),
        (_, Some(id)) => {
            let message = format!("{shown}: the snapshot {id} no longer has this path");
            Err(RequestError::new(Errno::STALE, message))
        }
        _ => Err(RequestError::invalid(format!("{shown}: this is no snapshot"))),
    }
}

/// A snapshot as a JSON object.
fn described(snapshot: &SnapshotInfo) -> String {
    let state = match snapshot.state {
        SnapshotState::Queued => "queued",
        SnapshotState::Building => "building",
        SnapshotState::Ready => "ready",
        SnapshotState::Removing => "removing",
        _ => "other",
    };
    let (id, path, created) = (snapshot.id(), quoted(&snapshot.path), snapshot.created.as_nanos());
    let (files, bytes) = (snapshot.files, snapshot.bytes);
    let digest = json!(snapshot.digest.as_ref().map(hexadecimal));
    let (message, protected) = (json!(snapshot.message), snapshot.is_protected);
    let (token, token_name) = (json!(snapshot.token.map(|id| id.to_string())), json!(snapshot.token_name));
    let details = format!(r#""message":{message},"protected":{protected},"token":{token},"token_name":{token_name}"#);
    format!(
        r#"{{"id":"{id}","path":{path},"state":"{state}","created_ns":{created},"files":{files},"bytes":{bytes},"digest":{digest},{details}}}"#
    )
}

fn hexadecimal(hash: &[u8; 32]) -> String {
    let mut text = String::new();
    hash.iter().for_each(|byte| _ = write!(text, "{byte:02x}"));
    text
}
