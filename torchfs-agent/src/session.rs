//! Serves one connection: checks the peer, then answers one request after the other.

use crate::answer::{EntryErrors, RequestError, RequestResult, has_queued, with_queued};
use crate::frame::{FrameStream, SEND_BUFFER_BYTES};
use crate::read_details::ReadDetails;
use crate::request::{AgentOp, AgentRequest, ENTRIES_MAX, PROTOCOL};
use crate::state::{AgentPeer, AgentState};
use crate::{datasets, indexes, names, orders, reads, snapshots, staged, stopping, writes};
use bytes::Bytes;
use futures::future::BoxFuture;
use rustix::io::Errno;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use torchfs_core::BatchReader;
use torchfs_core::cache::{AnsweredRequest, called_by};
use torchfs_core::client::Job;
use torchfs_protocol::settings::PATH_BYTES_MAX;
use torchfs_protocol::waits::measured;

/// Longest header of a request.
const HEADER_BYTES_MAX: usize = 4 << 20;

/// Longest payload of a request.
const PAYLOAD_BYTES_MAX: usize = 256 << 20;

/// The part of a request that has paths takes up to this many times its length in memory, once it is parsed.
const PARSED_FACTOR: usize = 16;

/// Most memory that counts for the parsed parts.
const PARSED_BYTES_MAX: usize = 64 << 20;

/// Memory of the largest `read` that is not refused.
const READ_BYTES_MAX: usize = ENTRIES_MAX * (reads::ENTRY_BYTES + PATH_BYTES_MAX);

struct AgentSession {
    peer: AgentPeer,
    stream: FrameStream,
    has_greeted: bool,
    /// All peers that name none share one.
    job: Job,
}

/// Serves a connection until it ends. Then closes its handles and withdraws the orders that end with it.
pub fn serve_connection(agent: Arc<AgentState>, socket: UnixStream, connection: u64) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let credentials = socket.peer_cred();
        let mut stream = FrameStream::new(socket);
        let send_buffer = agent.socket_pool.try_reserve(SEND_BUFFER_BYTES).inspect(|_| stream.enlarge_send_buffer());
        let Some(credentials) = credentials.ok().filter(|peer| peer.uid() == agent.client.owner().0) else {
            // The peer may be gone already.
            stream.answer(RequestError::new(Errno::ACCESS, "this agent belongs to another user").header()).await.ok();
            return;
        };
        let client = agent.client.with_creator((credentials.uid(), credentials.gid()), agent.client.umask());
        let process = credentials.pid().unwrap_or(0).cast_unsigned();
        let peer = AgentPeer { orders: agent.schedule.open(orders::USER), agent, connection, process, client };
        let mut session = AgentSession { peer, stream, has_greeted: false, job: Job::new("", None) };
        if let Err(error) = session.run().await {
            tracing::debug!(%error, process, "a connection has ended within a request");
        }
        let AgentPeer { agent, orders, .. } = session.peer;
        drop((session.stream, send_buffer));
        drop(agent.handles.remove_of_connection(connection));
        agent.schedule.withdraw_with(&agent.client, &orders).await;
    })
}

impl AgentSession {
    async fn run(&mut self) -> io::Result<()> {
        let agent = self.peer.agent.clone();
        while let Some((header_bytes, payload_bytes)) = self.stream.next_lengths(&agent.closing).await? {
            let memory = match admit(&agent, header_bytes, payload_bytes).await {
                Ok(memory) => memory,
                // The next request cannot be found without reading this one.
                Err(error) => return self.stream.answer(error.header()).await,
            };
            let request = AgentRequest::parse(&self.stream.receive(header_bytes).await?);
            let payload = self.stream.receive(payload_bytes).await?;
            // Warming and scans may take hours, and must not keep other requests waiting.
            let _memory = memory.filter(|_| {
                !request.as_ref().is_ok_and(|request| matches!(request.op, AgentOp::Control | AgentOp::OpenDataset))
            });
            agent.counters.requests.fetch_add(1, Relaxed);
            agent.counters.in_flight.fetch_add(1, Relaxed);
            let began = Instant::now();
            let answer = called_by(self.peer.process, self.job.scope(Box::pin(self.answer(request, payload))));
            let (answered, waits) = measured(answer).await;
            agent.counters.in_flight.fetch_sub(1, Relaxed);
            answered?;
            let answered = AnsweredRequest { thread: self.peer.process, began, ended: Instant::now(), waits };
            agent.client.vfs().request_answered(&answered);
        }
        Ok(())
    }

    async fn answer(&mut self, request: RequestResult<AgentRequest>, payload: Bytes) -> io::Result<()> {
        let (request, _memory) = match self.prepare(request).await {
            Ok(prepared) => prepared,
            Err(error) => return self.stream.answer(error.header()).await,
        };
        let (op, peer, stream) = (request.op, &self.peer, &mut self.stream);
        if request.bound.is_none() && op.uses_live_data() {
            peer.agent.use_live_data().await;
        }
        let streams = request.streams.unwrap_or(1).max(1);
        let header = match op {
            AgentOp::Hello => self.hello(&request).await,
            AgentOp::Read => match open_read(peer, request, &payload).await {
                Ok((batch, details)) => return reads::send_batch(&peer.agent, batch, details, streams, stream).await,
                Err(error) => Err(error),
            },
            AgentOp::List => {
                // After a failure, it shows what is stored: the user may be looking for files to remove.
                peer.agent.appends.commit().await.ok();
                Box::pin(names::list(&peer.client, request, stream)).await?
            }
            AgentOp::ListDirectories => {
                peer.agent.appends.commit().await.ok();
                Box::pin(names::list_directories(&peer.client, request, stream)).await?
            }
            AgentOp::ListFiles => {
                peer.agent.appends.commit().await.ok();
                return Box::pin(names::list_files(&peer.client, request, stream)).await;
            }
            AgentOp::IndexRows => return Box::pin(indexes::send_rows(&peer.client, request, &payload, stream)).await,
            AgentOp::OpenDataset => Box::pin(datasets::open(peer, request, &payload, stream)).await?,
            AgentOp::DatasetRows => return Box::pin(datasets::send_rows(peer, request, &payload, stream)).await,
            AgentOp::Control => Box::pin(orders::control(&peer.agent, payload, stream)).await?,
            _ if op.is_about_snapshots() => Box::pin(snapshots::answer(peer, request, stream)).await?,
            _ if op.changes_files() => Box::pin(execute_change(peer, request, payload)).await,
            _ => Box::pin(execute(peer, request, payload)).await,
        };
        let agent = &self.peer.agent;
        let header = match (op, header) {
            // Without an answer, the peer begins its upload in the next agent.
            (AgentOp::Create | AgentOp::CreateCopy, _) if agent.closing.is_cancelled() => {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            (AgentOp::Sync, header) => header.inspect(|_| agent.confirm_stored()),
            (_, Ok(header)) if has_queued(&header) => match agent.receipt.note_queued() {
                Ok(()) => Ok(header),
                Err(error) => Err(RequestError::new(
                    Errno::IO,
                    format!("cannot update the agent's commit acknowledgement: {error}"),
                )),
            },
            (_, header) => header,
        };
        let is_stopped = op == AgentOp::Stop && header.is_ok();
        let sent = self.stream.answer(header.unwrap_or_else(|error| error.header())).await;
        if is_stopped {
            self.peer.agent.stop.cancel();
        }
        sent
    }

    /// Checks the order of requests, and waits for the memory that executing this one needs.
    async fn prepare(
        &self,
        request: RequestResult<AgentRequest>,
    ) -> RequestResult<(AgentRequest, Option<OwnedSemaphorePermit>)> {
        let request = request?;
        let bytes = match request.op {
            op if op != AgentOp::Hello && !self.has_greeted => {
                return Err(RequestError::new(Errno::PROTO, "the first request must be `hello`"));
            }
            AgentOp::Read | AgentOp::IndexRows | AgentOp::DatasetRows => {
                let directory_bytes = request.directory.as_ref().map_or(0, |directory| directory.0.len());
                request.count.unwrap_or(0).saturating_mul(reads::ENTRY_BYTES + directory_bytes).min(READ_BYTES_MAX)
            }
            AgentOp::Copy | AgentOp::CopyFiles => {
                return Ok((request, self.peer.agent.copy_pool.reserve(writes::COPY_BYTES).await?));
            }
            _ => 0,
        };
        Ok((request, self.peer.agent.work_pool.reserve(bytes).await?))
    }

    async fn hello(&mut self, request: &AgentRequest) -> RequestResult {
        let info = &self.peer.agent.info;
        if request.protocol != Some(PROTOCOL) {
            let message = format!(
                "the agent of torchfs {} has protocol {PROTOCOL}: install the same release of the program and the package, \
                 and run `torchfs agent stop`",
                info.version
            );
            return Err(RequestError::new(Errno::PROTO, message));
        }
        let client = &self.peer.client;
        // The peer may be a new job, whose token has just replaced a revoked one.
        client.reload_credentials().await;
        self.peer.client = client.with_creator(client.owner(), request.umask.unwrap_or(client.umask()));
        self.job = request.id.as_deref().map_or(self.job, |job| Job::new(job, Some(job)));
        self.has_greeted = true;
        serde_json::to_string(info).map_err(|error| RequestError::invalid(error.to_string()))
    }
}

/// Checks the size of a request, and waits for its memory.
async fn admit(agent: &AgentState, header: usize, payload: usize) -> RequestResult<Option<OwnedSemaphorePermit>> {
    for (part, bytes, limit) in [("header", header, HEADER_BYTES_MAX), ("payload", payload, PAYLOAD_BYTES_MAX)] {
        if bytes > limit {
            let message = format!("the {part} of a request may have {limit} bytes, and this one has {bytes}");
            return Err(RequestError::new(Errno::TOOBIG, message));
        }
    }
    agent.request_pool.reserve(payload + (PARSED_FACTOR * header).min(PARSED_BYTES_MAX)).await
}

async fn open_read(
    peer: &AgentPeer,
    request: AgentRequest,
    payload: &[u8],
) -> RequestResult<(BatchReader, ReadDetails)> {
    let details = ReadDetails::of(&peer.client, &request, payload).await?;
    Ok((open_with_appends(peer, request, payload).await?, details))
}

/// Resolves the entries of a `read`, after committing the appends that are buffered for them.
async fn open_with_appends(peer: &AgentPeer, request: AgentRequest, payload: &[u8]) -> RequestResult<BatchReader> {
    let pending = peer.agent.appends.pending_sizes();
    if !pending.is_empty() && request.handle.is_none() && request.bound.is_none() {
        let batch = reads::open_batch(peer, request.clone(), payload).await?;
        if !batch.inodes().any(|ino| pending.contains_key(&ino)) {
            return Ok(batch);
        }
        peer.agent
            .appends
            .commit_files(batch.inodes().filter(|ino| pending.contains_key(ino)).collect::<Vec<_>>())
            .await?;
    }
    reads::open_batch(peer, request, payload).await
}

/// Executes a request that changes files. Its answer has `queued` if the change may not be durable.
async fn execute_change(peer: &AgentPeer, request: AgentRequest, payload: Bytes) -> RequestResult {
    if writes::buffer(peer, &request).await {
        return Ok(with_queued(&EntryErrors::default().header()));
    }
    // No change overtakes the job's appends, except removals: they make the room that a failed commit may have lacked.
    if let Err(error) = peer.agent.appends.commit().await
        && !matches!(request.op, AgentOp::Remove | AgentOp::Rmdir | AgentOp::AbortDirectory)
    {
        request.handles.into_iter().flatten().for_each(|handle| drop(peer.agent.handles.remove(handle)));
        return Err(error.into());
    }
    let queue = || peer.client.write_back_stats().unwrap_or_default();
    let refused_before = queue().refused_changes;
    let header = execute(peer, request, payload).await?;
    let after = queue();
    let is_durable = after.queued_changes == 0 && after.refused_changes == refused_before;
    Ok(if is_durable { header } else { with_queued(&header) })
}

/// Executes a request that has one answer without a payload.
async fn execute(peer: &AgentPeer, request: AgentRequest, payload: Bytes) -> RequestResult {
    let (agent, client) = (&*peer.agent, &peer.client);
    match (request.op, &request.path) {
        (AgentOp::Open, Some(path)) => agent.appends.commit_file(&path.0).await?,
        // After a failure, it shows what is stored, as `list` does.
        (AgentOp::Stat, Some(path)) => drop(agent.appends.commit_file(&path.0).await),
        _ => {}
    }
    let work: BoxFuture<'_, RequestResult> = match request.op {
        AgentOp::Open => Box::pin(reads::open(peer, request)),
        AgentOp::Close => Box::pin(std::future::ready(writes::close(agent, request))),
        AgentOp::Stat => Box::pin(names::stat(client, request)),
        AgentOp::Settings => Box::pin(names::settings(client, request)),
        AgentOp::Mkdir => Box::pin(names::mkdir(client, request)),
        AgentOp::Rename => Box::pin(names::rename(client, request)),
        AgentOp::Remove => Box::pin(names::remove(client, request)),
        AgentOp::Rmdir => Box::pin(names::rmdir(client, request)),
        AgentOp::StageDirectory => Box::pin(staged::stage(client, request)),
        AgentOp::MkdirStaged => Box::pin(staged::mkdir(client, request)),
        AgentOp::PublishDirectory => Box::pin(staged::publish(peer, request)),
        AgentOp::AbortDirectory => Box::pin(staged::abort(client, request)),
        AgentOp::Unpublish => Box::pin(staged::unpublish(client, request)),
        AgentOp::Touch => Box::pin(names::touch(client, request)),
        AgentOp::Copy => Box::pin(writes::copy(peer, request)),
        AgentOp::CopyFiles => Box::pin(writes::copy_files(peer, request)),
        AgentOp::CreateCopy => Box::pin(writes::create_copy(peer, request)),
        AgentOp::CheckRoom => Box::pin(writes::check_room(peer, request)),
        AgentOp::Create => Box::pin(writes::create(peer, request)),
        AgentOp::Write => Box::pin(writes::write(agent, request, payload)),
        AgentOp::Seal => Box::pin(writes::seal(agent, request)),
        AgentOp::Commit => Box::pin(writes::commit(peer, request)),
        AgentOp::Put => Box::pin(writes::put(peer, request, payload)),
        AgentOp::Sync => Box::pin(writes::sync(agent, request)),
        AgentOp::Announce => Box::pin(orders::announce(peer, payload)),
        AgentOp::AnnounceRecords => Box::pin(orders::announce_records(peer, request, payload)),
        AgentOp::AnnounceIndices => Box::pin(orders::announce_indices(peer, request, payload)),
        AgentOp::Orders => return Ok(orders::orders(agent)),
        AgentOp::Stats => return Ok(orders::stats(agent)),
        AgentOp::Stop => return Ok(stopping::answer(agent)),
        // `answer` executes the other known requests.
        _ => {
            let message = format!("the agent of torchfs {} does not know this `op`", agent.info.version);
            return Err(RequestError::new(Errno::OPNOTSUPP, message));
        }
    };
    work.await
}
