//! Puts and deletes the files of keys. A put makes its directories last, and one that fails leaves none.

use super::directories::{make_parents, prune, unreachable_key};
use super::{ATTEMPTS_MAX, if_present, parents};
use crate::client::split_staged;
use crate::{Client, Error, ErrorKind, LinkHandling, PublishCondition, PublishOptions, Result, Upload, UploadOptions};
use futures::future::BoxFuture;
use torchfs_protocol::meta::Attr;

/// They permit missing directories, and change no other key than the given one.
pub fn key_options(options: UploadOptions) -> UploadOptions {
    UploadOptions { makes_parents: true, links: LinkHandling::Replace, ..options }
}

/// Begins the upload of one request, whose caller learns if it is not completed.
pub async fn begin_upload(client: &Client, path: &str, options: UploadOptions) -> Result<Upload> {
    begin_guarded_upload(client, path, options).await.map(Upload::abort_on_drop)
}

/// A deletion may remove a directory while it is looked at.
pub(crate) async fn begin_guarded_upload(client: &Client, path: &str, options: UploadOptions) -> Result<Upload> {
    for _ in 1..ATTEMPTS_MAX {
        match client.upload(path, key_options(options)).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            begun => return begun,
        }
    }
    client.upload(path, key_options(options)).await
}

/// [`Upload::publish`], with the directories on the way.
pub fn publish<'a>(
    client: &'a Client,
    upload: &'a mut Upload,
    path: &'a str,
    options: PublishOptions,
) -> BoxFuture<'a, Result<Attr>> {
    Box::pin(async move {
        let (mut failure, mut has_made_parents) = (unreachable_key(path), false);
        let may_create = !matches!(options.condition, PublishCondition::Unchanged(_));
        for _ in 0..ATTEMPTS_MAX {
            failure = match upload.publish(path.as_bytes(), options.clone()).await {
                Ok(attr) => return Ok(attr),
                Err(error) if error.kind() == ErrorKind::NotFound && may_create => {
                    require_staged(client, path).await?;
                    has_made_parents = true;
                    match make_parents(client, path).await {
                        Err(error) if error.kind() != ErrorKind::NotFound => error,
                        _ => continue,
                    }
                }
                Err(error) => error,
            };
            break;
        }
        if has_made_parents && let Err(error) = prune(client, parents(path)).await {
            tracing::debug!("the directories of a failed write stay: {error}");
        }
        Err(failure)
    })
}

/// Fails if a path leads into a staged directory that is gone.
async fn require_staged(client: &Client, path: &str) -> Result<()> {
    let Some((staged, _)) = split_staged(path.as_bytes()) else { return Ok(()) };
    let gone =
        || Error::new(ErrorKind::NotFound, format!("{path}: its staged directory is published, aborted or expired"));
    if_present(client.stat(staged).await)?.map(drop).ok_or_else(gone)
}

/// A move is a copy and a deletion, which would remove the only name of the content.
pub async fn refuse_same_file(client: &Client, source: &str, target: &str) -> Result<()> {
    let entry = async |path: &str| {
        let resolved = if_present(client.namespace().resolve(path.as_bytes()).await)?;
        Ok::<_, Error>(resolved.map(|resolved| (resolved.parent, resolved.name)))
    };
    if source != target && entry(source).await? == entry(target).await? {
        return Err(Error::new(ErrorKind::InvalidInput, "both keys lead to one file, through a symbolic link"));
    }
    Ok(())
}

/// Returns whether the key has existed.
pub async fn delete_file(client: &Client, path: &str) -> Result<bool> {
    match if_present(client.unlink(path).await) {
        // The key of a directory ends with `/`, so this one does not exist.
        Err(error) if error.kind() == ErrorKind::IsDirectory => Ok(false),
        removed => Ok(removed?.is_some()),
    }
}
