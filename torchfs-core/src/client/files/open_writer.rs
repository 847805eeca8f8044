//! [`OpenWriter`]: an open that may write, and what its drop does with uncommitted changes.

use super::shared::SharedFile;
use crate::client::Client;
use crate::client::writing::pending_saves::SaveTarget;
use crate::ids::Version;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, OnceLock};

/// In a file that a program has opened for writing, uncommitted changes end with the last one. Readers would otherwise keep
/// an abandoned save visible, and the next writer would commit it.
#[derive(Debug)]
pub(super) struct OpenWriter {
    client: Client,
    file: Arc<SharedFile>,
    /// If it has begun a whole new content: the number of that replacement, and the version before it.
    replacement: OnceLock<(u64, Version)>,
    is_aborted: AtomicBool,
}

impl OpenWriter {
    pub fn new(client: Client, file: Arc<SharedFile>) -> Self {
        file.writers.fetch_add(1, SeqCst);
        OpenWriter { client, file, replacement: OnceLock::new(), is_aborted: AtomicBool::new(false) }
    }

    /// Call it when the file is emptied.
    pub fn begin_replacement(&self) {
        let mut state = self.file.state();
        state.replacements += 1;
        if state.drops_content() {
            state.lost = None;
        }
        self.replacement.get_or_init(|| (state.replacements, state.latest.attr.version));
    }

    pub fn abort(&self) {
        self.is_aborted.store(true, SeqCst);
    }
}

impl Drop for OpenWriter {
    fn drop(&mut self) {
        let file = &self.file;
        let Some(path) = file.reported_path() else {
            file.writers.fetch_sub(1, SeqCst);
            return;
        };
        let mut state = file.state();
        let is_last = file.writers.fetch_sub(1, SeqCst) == 1;
        // Another open may have begun to commit them.
        if file.commit_turn.available_permits() == 0 {
            return;
        }

        let old = state.latest.attr.clone();
        let is_replacing = self.replacement.get() == Some(&(state.replacements, old.version));
        let target = SaveTarget { path, file: Some((old.ino, old.version)), is_whole: is_replacing };
        let is_interrupted = is_replacing && state.answered_changes.is_none() && std::thread::panicking();
        let is_discarded = state.awaits_commit() || is_interrupted;
        let mut abandoned = None;
        if is_last {
            abandoned = (is_discarded || state.is_dirty()).then(|| state.take_changes());
        } else if is_discarded && is_replacing && state.drops_content() {
            // The other opens must not commit a part of the new content in place of the old.
            state.lost = Some(target.discard_error());
        } else {
            return;
        }
        drop(state);
        drop(abandoned);

        let is_aborted = self.is_aborted.load(SeqCst);
        if is_discarded && !is_aborted {
            self.client.vfs().note_dropped(file, &old, &target.discard_error());
            self.client.note_discarded(target);
        } else if is_aborted && is_replacing && old.version == Version::NEW {
            self.client.vfs().note_dropped(file, &old, &target.discard_error());
            self.client.note_known_loss(target);
        }
    }
}
