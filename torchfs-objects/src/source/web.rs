//! What copies need only from web servers: lists whose URLs fail one by one, and files without a lasting version.

use super::ObjectSource;
use crate::object_info::ObjectInfo;
use crate::provider::web::UrlListing;
use crate::provider::{describe_object, has_framing, note_encoding, send_for_object};
use crate::transport::{RetryBudget, next_chunk};
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use torchfs_protocol::{Error, ErrorKind, Result};

#[doc(hidden)]
impl ObjectSource {
    /// Whether the objects are files of web servers.
    pub fn is_on_web(&self) -> bool {
        self.provider.web().is_some()
    }

    /// Asks for each URL of a list whose name is wanted. `None` if the source is no list.
    pub async fn list_urls(&self, is_wanted: &(dyn Fn(&str) -> bool + Sync)) -> Result<Option<UrlListing>> {
        let Some(web) = self.provider.web().filter(|_| self.url.list_path().is_some()) else { return Ok(None) };
        web.listing(is_wanted).await.map(Some).map_err(|error| error.context(format!("list {}", self.url.shown())))
    }

    /// The text of a list with the URLs of these names, which gives them the same names. It may contain secrets.
    pub fn partial_list(&self, failures: &[(&str, &Error)]) -> Option<String> {
        self.provider.web()?.partial_list(failures)
    }

    /// Reads a file from a single answer, whatever its version. Returns that version without its size, and the bytes.
    /// They end with an error unless they are complete, and have the `size` if it is given.
    /// Fails if the response has no recognizable end.
    pub async fn read_at_once(
        &self,
        key: &str,
        size: Option<u64>,
    ) -> Result<(ObjectInfo, BoxStream<'static, Result<Bytes>>)> {
        let (provider, shown) = (&*self.provider, format!("read {}", self.provider.shown(key)));
        let send = async {
            let (mut request, transport) = (provider.object_request(key, None).await?, provider.transport());
            let answer = send_for_object(provider, &mut request, None, &mut RetryBudget::new()).await?;
            let answer = answer.map_err(|refusal| transport.error(&refusal))?;
            if answer.response.status() != 200 || (size.is_none() && !has_framing(answer.response.headers())) {
                let message = "the file differs in each response, and the server does not say where it ends";
                return Err(Error::new(ErrorKind::Protocol, message));
            }
            Ok(answer)
        };
        let answer = Box::pin(send).await.map_err(|error| error.context(&shown))?;
        note_encoding(provider, key, answer.response.headers());
        let object = describe_object(provider, key, answer.response.headers(), 0);
        let chunks = stream::try_unfold((answer, 0), move |(mut answer, before)| async move {
            let chunk = match std::mem::take(&mut answer.start) {
                start if start.is_empty() => next_chunk(&mut answer.response).await?,
                start => Some(start),
            };
            let bytes = before + chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
            let message = match size {
                Some(size) if bytes > size => format!("the server announces {size} bytes, and sends more"),
                Some(size) if chunk.is_none() && bytes < size => {
                    format!("the server announces {size} bytes, and sends {bytes}")
                }
                None if chunk.is_none() && bytes == 0 => "the server announces content, and sends none".to_owned(),
                _ => return Ok(chunk.map(|chunk| (chunk, (answer, bytes)))),
            };
            Err(Error::new(ErrorKind::Protocol, message))
        });
        Ok((object, chunks.map_err(move |error| error.context(&shown)).boxed()))
    }
}
