//! [`OriginObjects`]: finds the object of a lazy file, and reads it with this machine's credentials.
//!
//! It holds only [`ObjectSource`]s, which cannot write or delete.

use super::location::ORIGIN_PART_BYTES;
use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::messages::hinted;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;
pub(crate) use torchfs_objects::Access;
use torchfs_objects::{LazySource, ObjectInfo, ObjectSource, ObjectUrl, PassRead, ReadPasses};
use torchfs_protocol::meta::{MetaSession, OriginId, OriginObject, OriginObjectId, OriginRecord};
use torchfs_protocol::text::shell_quoted;

/// The record with which all clients reach the objects of a source. It has nothing about credentials, except that none
/// are needed.
///
/// # Errors
/// `Unsupported` if the URLs of the source contain secrets, or are on several hosts.
pub async fn origin_record(source: &ObjectSource) -> Result<OriginRecord> {
    let (url, access) = source.portable().await?;
    let options = serde_json::to_string(&with_place_of(Access::default(), access));
    let options = options.map_err(|error| Error::caused(ErrorKind::InvalidInput, "encode an origin", error))?;
    Ok(OriginRecord::new(url.to_string(), options))
}

/// Combines the credentials of `own` with the server of an origin. An origin never selects a profile or the role of
/// the instance.
fn with_place_of(mut own: Access, origin: Access) -> Access {
    (own.endpoint, own.region, own.account) = (origin.endpoint, origin.region, origin.account);
    own.anonymous |= origin.anonymous;
    own
}

/// How a client reaches origins.
#[derive(Debug, Default)]
pub(crate) struct OriginSettings {
    pub access: Access,
    /// The files are the listing of one URL, without a cluster. So errors suggest no import.
    pub is_bucket_listing: bool,
}

/// The objects at all origins of a cluster.
#[derive(Debug)]
pub(super) struct OriginObjects {
    session: MetaSession,
    settings: OriginSettings,
    records: Batcher<OriginObjectId, Option<OriginObject>>,
    /// All reads from one origin share its connections and its limit of requests.
    sources: Mutex<HashMap<OriginId, Arc<OnceCell<OriginSource>>>>,
    passes: ReadPasses,
}

/// An origin that this client has opened.
#[derive(Clone, Debug)]
struct OriginSource {
    objects: LazySource,
    /// The options of its import. If that was anonymous, no reader sends credentials.
    place: Arc<Access>,
    is_bucket_listing: bool,
}

impl OriginObjects {
    pub fn new(session: MetaSession, settings: OriginSettings) -> Self {
        let asking = session.clone();
        // The queries have the deadline of the session.
        let records = Batcher::new(Duration::MAX, move |ids: Vec<OriginObjectId>| {
            let session = asking.clone();
            async move {
                let found = session.origin_objects(&ids.iter().copied().collect()).await;
                let record = |id| found.as_ref().map(|found| found.get(id).cloned()).map_err(Error::clone);
                ids.iter().map(record).collect()
            }
        });
        OriginObjects { session, settings, records, sources: Mutex::default(), passes: ReadPasses::default() }
    }

    pub fn is_bucket_listing(&self) -> bool {
        self.settings.is_bucket_listing
    }

    /// The record of an object. `None` if no file needs the object any more.
    pub async fn find(&self, id: OriginObjectId) -> Result<Option<OriginObject>> {
        self.records.ask(id).await
    }

    pub async fn url(&self, object: &OriginObject) -> Result<String> {
        Ok(self.source(object.origin).await?.url_of(object).to_string())
    }

    /// Reads bytes of the version of the object that was imported.
    pub async fn read(&self, object: &OriginObject, range: Range<u64>) -> Result<Bytes> {
        let source = self.source(object.origin).await?;
        source.objects.read(&imported_version(object), range).await.map_err(|error| source.explained(&error, object))
    }

    /// Announces a [read of an object of several parts](Self::read_in_pass).
    pub fn begin_read(&self, id: OriginObjectId, range: Range<u64>) -> PassRead {
        self.passes.begin(id.0, range)
    }

    /// Like [`OriginObjects::read`]. If this client has now received the whole object, the inner error is a mismatch.
    pub async fn read_in_pass(&self, object: &OriginObject, read: PassRead) -> Result<Result<Bytes>> {
        let source = self.source(object.origin).await?;
        let read = source.objects.read_in_pass(&imported_version(object), read).await;
        let verified = read.map_err(|error| source.explained(&error, object))?;
        Ok(verified.map_err(|mismatch| mismatch.context(source.url_of(object))))
    }

    /// Whether this client has just received the whole object, and has verified it.
    pub fn is_verified(&self, id: OriginObjectId) -> bool {
        self.passes.is_verified(id.0)
    }

    /// Verifies all bytes of an object of several parts. It takes none if the reads of its parts have verified them, or
    /// if it has no checksum. The inner error is a mismatch.
    pub async fn verify(&self, object: &OriginObject, mut pieces: BoxStream<'_, Result<Bytes>>) -> Result<Result<()>> {
        let source = self.source(object.origin).await?;
        let verifier = source.objects.verifier(&imported_version(object)).await;
        let Some(mut verifier) = verifier.map_err(|error| source.explained(&error, object))? else { return Ok(Ok(())) };
        // The kinds of storage nodes would pass for those of the origin.
        while let Some(piece) = pieces.try_next().await.map_err(|error| error.with_kind(ErrorKind::Io))? {
            verifier = match verifier.verify(piece).await {
                Err(mismatch) if mismatch.kind() == ErrorKind::Corrupt => {
                    return Ok(Err(mismatch.context(source.url_of(object))));
                }
                verifier => verifier?,
            };
        }
        Ok(Ok(()))
    }

    /// Finds out whether reads of the object succeed, without fetching it.
    pub async fn check(&self, object: &OriginObject) -> Result<()> {
        let source = self.source(object.origin).await?;
        source
            .objects
            .check(&imported_version(object))
            .await
            .map(drop)
            .map_err(|error| source.explained(&error, object))
    }

    async fn source(&self, id: OriginId) -> Result<OriginSource> {
        let source = self.sources.lock().entry(id).or_default().clone();
        let open = || async {
            let record = self.session.origin(id).await?;
            let unknown = |error| Error::caused(ErrorKind::Protocol, format!("the options of {}", record.url), error);
            let place: Access = serde_json::from_str(&record.options).map_err(unknown)?;
            let access = with_place_of(self.settings.access.clone(), place.clone());
            let objects = ObjectSource::open(&ObjectUrl::parse(&record.url)?, &access);
            objects.map(|objects| OriginSource {
                objects: LazySource::new(&objects, ORIGIN_PART_BYTES),
                place: Arc::new(place),
                is_bucket_listing: self.settings.is_bucket_listing,
            })
        };
        source.get_or_try_init(open).await.cloned()
    }
}

fn imported_version(object: &OriginObject) -> ObjectInfo {
    let mut version = ObjectInfo::new(&object.key, object.size, object.etag.clone().unwrap_or_default());
    version.version.clone_from(&object.version);
    version
}

impl OriginSource {
    fn url_of(&self, object: &OriginObject) -> ObjectUrl {
        self.objects.source().url().join(&object.key)
    }

    /// Adds the remedy to an error of the origin. Its kinds would blame the file or the cluster: a missing file, moved
    /// content, or storage nodes to wait for.
    fn explained(&self, error: &Error, object: &OriginObject) -> Error {
        let command = import_command(self.objects.source().url(), &self.place, &object.key);
        // An origin does not record its directories, files can be moved, and an import may cover a part of it.
        let repeat = |flag| format!("repeat the import, such as `{command}{flag} DIR` if DIR has all of that URL");
        let reverts = "that also reverts files that were changed in TorchFS, which --dry-run lists";
        let (kind, remedy) = match error.kind() {
            ErrorKind::Stale | ErrorKind::NotFound if self.is_bucket_listing => {
                (ErrorKind::DataLoss, "mount or open its URL again, which lists the present objects".to_owned())
            }
            ErrorKind::PermissionDenied if self.is_bucket_listing => {
                let remedy = "renew the file with the credentials, or mount or open its URL again with valid ones";
                (ErrorKind::PermissionDenied, remedy.to_owned())
            }
            ErrorKind::Stale | ErrorKind::NotFound => {
                let repeat = repeat(if self.place.anonymous { " --anonymous" } else { "" });
                (ErrorKind::DataLoss, format!("{repeat}, and with --delete for deleted objects; {reverts}"))
            }
            ErrorKind::PermissionDenied if self.place.anonymous => {
                let repeat = repeat("");
                (ErrorKind::PermissionDenied, format!("{repeat}, with credentials and without --anonymous; {reverts}"))
            }
            ErrorKind::PermissionDenied => {
                let remedy = "start this mount, agent or command with credentials for the origin, \
                              or store its directory with `torchfs import --fill` on a machine that has them";
                (ErrorKind::PermissionDenied, remedy.to_owned())
            }
            kind if kind.is_transient() => {
                (ErrorKind::Io, "read it again when this machine reaches the origin".to_owned())
            }
            _ => (ErrorKind::Io, "read it again when the origin delivers the object".to_owned()),
        };
        hinted(Error::new(kind, format!("the file is only at its origin: {error}")), remedy)
    }
}

/// The command that imports an origin from the same server, without its directory.
fn import_command(url: &ObjectUrl, place: &Access, key: &str) -> String {
    // A web server has no listing.
    let url = if url.to_string().starts_with("http") { url.join(key) } else { url.clone() };
    let mut command = format!("torchfs import --lazy {}", shell_quoted(url.to_string()));
    let flags = [("--endpoint", &place.endpoint), ("--region", &place.region), ("--azure-account", &place.account)];
    for (flag, value) in flags {
        command.extend(value.iter().map(|value| format!(" {flag} {}", shell_quoted(value))));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_chooses_the_server_but_no_credentials() {
        let (mut own, mut origin) = (Access::default(), Access::default());
        own.endpoint = Some("http://127.0.0.1:1".to_owned());
        origin.endpoint = Some("http://127.0.0.1:2".to_owned());
        (origin.profile, origin.instance_credentials) = (Some("admin".to_owned()), true);
        let access = with_place_of(own, origin);
        assert_eq!(access.endpoint.as_deref(), Some("http://127.0.0.1:2"));
        assert_eq!((access.profile, access.instance_credentials), (None, false));
    }
}
