//! The requests about staged directories. The agent keeps nothing of them, so the next agent can continue.

use crate::answer::{RequestError, RequestResult, done, quoted};
use crate::request::{AgentRequest, required, required_path};
use crate::state::AgentPeer;
use rustix::io::Errno;
use torchfs_core::{Client, Error, ErrorKind, InodeId, RemotePath, StagedDirectory};

fn resume(client: &Client, request: &AgentRequest) -> RequestResult<StagedDirectory> {
    let (target, path) = (required_path(request.to.clone(), "to")?, required_path(request.from.clone(), "from")?);
    Ok(client.resume_directory(target, path, InodeId(required(request.inode, "inode")?))?)
}

/// What would be lost with the old directory keeps it in use.
fn refusal(error: Error) -> RequestError {
    if error.kind() == ErrorKind::NotEmpty { RequestError::new(Errno::BUSY, error.to_string()) } else { error.into() }
}

pub async fn stage(client: &Client, request: AgentRequest) -> RequestResult {
    let staged = client.stage_directory(required_path(request.to, "to")?).await.map_err(refusal)?;
    Ok(format!(r#"{{"from":{},"inode":{}}}"#, quoted(staged.path().bytes()), staged.ino().0))
}

pub async fn mkdir(client: &Client, request: AgentRequest) -> RequestResult {
    let restricted = client.with_creator(client.owner(), client.umask() | !request.mode.unwrap_or(0o777));
    let staged = resume(&restricted, &request)?;
    staged.mkdir(&required(request.directory, "directory")?.0).await?;
    Ok(done())
}

pub async fn publish(peer: &AgentPeer, request: AgentRequest) -> RequestResult {
    // An agent that is told to end waits for this last step of a save.
    let _writing = peer.agent.writing.read().await;
    let staged = resume(&peer.client, &request)?;
    let published = if request.exclusive { staged.publish_if_absent() } else { staged.publish() };
    published.await.map(|()| done()).map_err(refusal)
}

pub async fn abort(client: &Client, request: AgentRequest) -> RequestResult {
    resume(client, &request)?.abort().await?;
    Ok(done())
}

pub async fn unpublish(client: &Client, request: AgentRequest) -> RequestResult {
    client.unpublish(&RemotePath::new(&required_path(request.path, "path")?)).await?;
    Ok(done())
}
