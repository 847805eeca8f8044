//! The requests that write content: `create`, `write`, `seal`, `commit`, `close`, `put`, `sync`, and the copies.

use crate::answer::{EntryErrors, RequestError, RequestResult, done, with_attributes};
use crate::handles::{AgentHandle, OpenUpload, bad_handle};
use crate::request::{AgentRequest, FilesField, check_entries, required, required_path};
use crate::state::{AgentPeer, AgentState};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use torchfs_core::{ErrorKind, ExistingFile, Result, UploadOptions};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::Attr;

/// Memory that a request for copies may need: the extents of a batch, or a stripe that its source has released.
pub const COPY_BYTES: usize = 16 << 20;

/// Files below this size count as small in the statistics, as on a mount.
const SMALL_FILE_BYTES: u64 = 256 << 10;

fn options(request: &AgentRequest) -> RequestResult<UploadOptions> {
    let mut options = UploadOptions::default();
    options.existing = match (request.exclusive, request.append) {
        (true, true) => return Err(RequestError::invalid("`exclusive` and `append` exclude each other")),
        (true, false) => ExistingFile::Refuse,
        (false, true) => ExistingFile::Append,
        (false, false) => ExistingFile::Replace,
    };
    (options.mode, options.makes_parents) = (request.mode.unwrap_or(options.mode), request.parents);
    Ok(options)
}

pub async fn check_room(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let mut options = UploadOptions::default();
    options.makes_parents = true;
    let (path, size) = (required_path(request.path, "path")?, required(request.size, "size")?);
    peer.client.upload(&path, options).await?.check_room(size).await?;
    Ok(done())
}

pub async fn create(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let options = options(&request)?;
    let path = required_path(request.path, "path")?;
    let upload = peer.client.upload(&path, options).await?.abort_on_drop();
    let size =
        if request.append { format!(r#","size":{}"#, size_with_appends(peer, &path).await?) } else { String::new() };
    let _writing = peer.agent.writing.clone().read_owned().await;
    let open = OpenUpload { upload, is_sealed: false, memory: None, _writing };
    let handle = AgentHandle::Upload { path, upload: Arc::new(Some(open).into()) };
    Ok(format!(r#"{{"handle":{}{size}}}"#, peer.agent.handles.insert(peer.connection, handle)?))
}

/// Where the next append to a file begins. Unlike `stat`, this commits no buffered appends.
async fn size_with_appends(peer: &AgentPeer, path: &[u8]) -> Result<u64> {
    let pending = peer.agent.appends.pending_sizes();
    match peer.client.stat(path).await {
        Ok(file) => Ok(pending.get(&file.ino).map_or(file.size, |end| file.size.max(*end))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// Executes a `commit` by buffering its append. Returns false if it needs a commit of its own.
pub async fn buffer(peer: &AgentPeer, request: &AgentRequest) -> bool {
    let (true, Some(&[handle])) = (request.gather, request.handles.as_deref()) else { return false };
    let Ok(shared) = peer.agent.handles.upload(handle) else { return false };
    let mut slot = shared.lock().await;
    let Some(open) = &*slot else { return false };
    if !peer.agent.appends.buffer(&peer.client, &open.upload).await {
        return false;
    }
    *slot = None;
    peer.agent.handles.remove(handle);
    true
}

pub async fn write(agent: &AgentState, request: AgentRequest, payload: Bytes) -> RequestResult {
    let handle = required(request.handle, "handle")?;
    let mut open = agent.handles.upload(handle)?.lock_owned().await;
    let open = open.as_mut().ok_or_else(|| bad_handle(handle, "upload"))?;
    if open.is_sealed {
        return Err(RequestError::invalid(format!("upload {handle} is sealed")));
    }
    agent.counters.bytes_written.fetch_add(payload.len() as u64, Relaxed);
    open.upload.write(payload).await?;
    open.memory = None;
    open.memory = agent.upload_pool.try_reserve(open.upload.buffered_bytes() as usize);
    if open.memory.is_none() {
        open.upload.flush().await?;
    }
    Ok(done())
}

pub async fn seal(agent: &AgentState, request: AgentRequest) -> RequestResult {
    let handle = required(request.handle, "handle")?;
    let mut open = agent.handles.upload(handle)?.lock_owned().await;
    let open = open.as_mut().ok_or_else(|| bad_handle(handle, "upload"))?;
    open.is_sealed = true;
    // A small file stays in memory, so that its commit can pack it with others.
    if !open.upload.is_small() {
        open.upload.flush().await?;
        open.memory = None;
    }
    Ok(done())
}

pub async fn commit(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let (agent, handles) = (&peer.agent, required(request.handles, "handles")?);
    check_entries(handles.len())?;
    let (mut errors, mut uploads, mut held) = (EntryErrors::default(), Vec::new(), Vec::new());
    for (index, handle) in handles.into_iter().enumerate() {
        let open = match agent.handles.upload(handle) {
            Ok(shared) => {
                agent.handles.remove(handle);
                shared.lock().await.take()
            }
            Err(_) => None,
        };
        match open {
            Some(OpenUpload { upload, memory, _writing, .. }) => {
                uploads.push(upload);
                held.push((index, memory, _writing));
            }
            None => errors.add(index, bad_handle(handle, "upload")),
        }
    }
    let began = Instant::now();
    let results = peer.client.commit_uploads(uploads).await;
    count_small_file(agent, began, &results);
    if let (true, [Ok(file)]) = (request.gather, &results[..]) {
        agent.appends.note_committed(file.ino);
    }
    for ((index, ..), result) in held.into_iter().zip(results) {
        result.err().into_iter().for_each(|error| errors.add(index, error));
    }
    Ok(errors.header())
}

pub fn close(agent: &AgentState, request: AgentRequest) -> RequestResult {
    let handles = required(request.handles, "handles")?;
    handles.into_iter().for_each(|handle| drop(agent.handles.remove(handle)));
    Ok(done())
}

pub async fn put(peer: &AgentPeer, request: AgentRequest, mut payload: Bytes) -> RequestResult {
    let mut options = options(&request)?;
    options.makes_parents = true;
    let FilesField::Listed(files) = required(request.files, "files")? else {
        return Err(RequestError::invalid("`files` must list a path and a length for each file"));
    };
    check_entries(files.len())?;
    let bytes: u128 = files.iter().map(|(_, len)| *len as u128).sum();
    if bytes != payload.len() as u128 {
        return Err(RequestError::invalid(format!("the files have {bytes} bytes, and the payload {}", payload.len())));
    }
    peer.agent.counters.bytes_written.fetch_add(payload.len() as u64, Relaxed);
    let files = files.into_iter().map(|(path, len)| (path.0, payload.split_to(len))).collect();
    let _writing = peer.agent.writing.read().await;
    let began = Instant::now();
    let results = peer.client.write_files(files, options).await;
    count_small_file(&peer.agent, began, &results);
    Ok(results.into_iter().collect::<EntryErrors>().header())
}

/// Counts a request that has waited for the commit of a single small file.
fn count_small_file(agent: &AgentState, began: Instant, results: &[Result<Attr>]) {
    if matches!(results, [Ok(attr)] if attr.size < SMALL_FILE_BYTES)
        && agent.client.write_back_stats().is_none_or(|queue| queue.queued_changes == 0)
    {
        agent.counters.small_files_written.add(began.elapsed(), false);
    }
}

pub async fn sync(agent: &AgentState, request: AgentRequest) -> RequestResult {
    let appended = agent.appends.commit().await;
    agent.client.sync().await.and(appended)?;
    if let Some(path) = request.path
        && let Some(found) = agent.client.stat(&path.0).await.if_found()?
    {
        agent.appends.commit_files([found.ino]).await?;
        agent.client.vfs().sync_inode(found.ino).await?;
    }
    Ok(done())
}

/// A new file gets the permissions of its source.
fn copy_options(request: &AgentRequest) -> RequestResult<UploadOptions> {
    let mut options = options(request)?;
    options.mode = request.mode.unwrap_or(0o777);
    Ok(options)
}

pub async fn copy(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let options = copy_options(&request)?;
    let (from, to) = (required_path(request.from, "from")?, required_path(request.to, "to")?);
    let _writing = peer.agent.writing.read().await;
    let upload = match request.mode {
        Some(mode) => peer.client.upload_copy_with_mode(&from, &to, options, mode).await?,
        None => peer.client.upload_copy(&from, &to, options).await?,
    };
    Ok(with_attributes(&upload.abort_on_drop().commit().await?))
}

pub async fn copy_files(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let options = copy_options(&request)?;
    let (sources, targets) = (required(request.paths, "paths")?, required(request.targets, "targets")?);
    check_entries(sources.len())?;
    if sources.len() != targets.len() {
        return Err(RequestError::invalid(format!("expected {} targets, found {}", sources.len(), targets.len())));
    }
    let paths: Vec<_> = sources.into_iter().zip(targets).map(|(from, to)| (from.0, to.0)).collect();
    let _writing = peer.agent.writing.read().await;
    let results = peer.client.copy_files(&paths, options).await;
    Ok(results.into_iter().collect::<EntryErrors>().header())
}

/// Begins a sealed upload with the present content of another file, for a transaction.
pub async fn create_copy(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    let options = copy_options(&request)?;
    let (from, path) = (required_path(request.from, "from")?, required_path(request.path, "path")?);
    peer.agent.appends.commit_file(&from).await?;
    let _writing = peer.agent.writing.clone().read_owned().await;
    let upload = peer.client.upload_copy(&from, &path, options).await?.abort_on_drop();
    let open = OpenUpload { upload, is_sealed: true, memory: None, _writing };
    let handle = AgentHandle::Upload { path, upload: Arc::new(Some(open).into()) };
    Ok(format!(r#"{{"handle":{}}}"#, peer.agent.handles.insert(peer.connection, handle)?))
}
