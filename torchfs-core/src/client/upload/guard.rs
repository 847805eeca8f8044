//! [`UploadGuard`]: tells the client of an upload that has bytes, and of its drop before a commit has returned.

use crate::client::Client;
use crate::client::writing::pending_saves::SaveTarget;

/// The default one guards nothing.
#[derive(Debug, Default)]
pub(super) struct UploadGuard(Option<Box<GuardedUpload>>);

#[derive(Debug)]
struct GuardedUpload {
    client: Client,
    target: SaveTarget,
    /// From the first write on: its number among the client's pending saves.
    number: Option<u64>,
    /// Whether a call has returned an error after which no commit can succeed.
    has_failed: bool,
}

impl UploadGuard {
    pub fn new(client: Client, target: SaveTarget) -> Self {
        UploadGuard(Some(Box::new(GuardedUpload { client, target, number: None, has_failed: false })))
    }

    pub fn note_write(&mut self) {
        if let Some(GuardedUpload { client, target, number, .. }) = self.0.as_deref_mut() {
            number.get_or_insert_with(|| client.inner.writing.saves.lock().add_upload(target.path.clone()));
        }
    }

    /// The program has got the error of a write, so no later call repeats it.
    pub fn note_failure(&mut self) {
        if let Some(upload) = &mut self.0 {
            upload.has_failed = true;
        }
    }

    /// The program knows what has become of the bytes.
    pub fn disarm(&mut self) {
        if let Some(upload) = self.0.take()
            && let Some(number) = upload.number
        {
            upload.client.inner.writing.saves.lock().uploads.remove(&number);
        }
    }
}

impl Drop for UploadGuard {
    fn drop(&mut self) {
        let Some(upload) = &self.0 else { return };
        if upload.has_failed && !std::thread::panicking() {
            upload.client.note_known_loss(upload.target.clone());
        } else if upload.number.is_some() || std::thread::panicking() {
            upload.client.note_discarded(upload.target.clone());
        }
        self.disarm();
    }
}
