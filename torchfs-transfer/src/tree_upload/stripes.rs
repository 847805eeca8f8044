//! Cuts and packs files into stripes, starts their tasks, and creates each file when its stripes are stored.

use super::task::{UploadResult, UploadTask, work};
use super::{LargeUpload, STRIPE_FILES_MAX, TreeUpload};
use crate::source::{FileItem, PackedData, StripeSplitter};
use crate::tasks::stripes_in_flight;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::layout::Stripe;
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Files with more pieces than this are not packed, because their operations would be large and delay small ones.
const PACKED_PIECES_MAX: usize = 64;

impl TreeUpload<'_> {
    pub(super) fn add_file(&mut self, item: FileItem) {
        let bytes = item.content.data_bytes();
        if bytes == 0 {
            self.create_file(item, WrittenContent::default());
        } else if bytes <= PACK_BYTES_MAX && item.content.data.len() <= PACKED_PIECES_MAX {
            self.pack(item, bytes as u32);
        } else {
            self.large_seen += 1;
            let cutter = StripeSplitter::new(item.content.data.clone(), content_bytes_per_stripe(self.profile));
            let (item, written) = (Arc::new(item), WrittenContent::default());
            let large = LargeUpload { item, all_cut: false, in_flight: 0, written, bad: None };
            self.large.insert(self.large_seen, large);
            self.cutting.push_back((self.large_seen, cutter));
        }
    }

    fn pack(&mut self, item: FileItem, bytes: u32) {
        if let Some(full) = self.packer.push(item, bytes) {
            self.tasks.push_back(UploadTask::Pack(full));
            self.packer_files = 0;
        }
        self.packer_files += 1;
        self.unstored_files += 1;
        if self.packer_files == STRIPE_FILES_MAX {
            self.flush_packers();
        }
    }

    /// Starts uploads up to the limit. Returns whether any is running.
    pub(super) fn start_work(&mut self) -> bool {
        while self.work.len() < stripes_in_flight(self.client, self.profile) {
            let Some(task) = self.tasks.pop_front().or_else(|| self.next_part()) else { break };
            self.work.spawn(work(self.client.clone(), self.profile, self.source.clone(), task));
        }
        !self.work.is_empty()
    }

    /// The next stripe of the first large file in the queue.
    fn next_part(&mut self) -> Option<UploadTask> {
        while let Some((file, cutter)) = self.cutting.front_mut() {
            let (file, Some(large)) = (*file, self.large.get_mut(file)) else {
                self.cutting.pop_front();
                continue;
            };
            let ranges = if large.bad.is_none() { cutter.next() } else { None };
            if let Some(ranges) = ranges {
                large.in_flight += 1;
                return Some(UploadTask::Part { file, item: Arc::clone(&large.item), ranges });
            }
            large.all_cut = true;
            self.cutting.pop_front();
            if let Some(again) = self.finish_large(file) {
                return Some(again);
            }
        }
        None
    }

    /// Commits a large file when all its stripes are stored. Returns a unit if the file must be read again.
    fn finish_large(&mut self, file: u64) -> Option<UploadTask> {
        if !self.large.get(&file).is_some_and(|large| large.all_cut && large.in_flight == 0) {
            return None;
        }
        let large = self.large.remove(&file)?;
        let item = Arc::into_inner(large.item);
        let item = item.unwrap_or_else(|| unreachable!("every stripe's task has ended and let go of its file"));
        if let Some(error) = large.bad {
            self.client.stripes().discard(&large.written.stripes);
            return Some(UploadTask::Again(Box::new(item), error));
        }
        self.create_file(item, large.written);
        None
    }

    pub(super) fn finish_task(&mut self, done: UploadResult) {
        match done {
            UploadResult::Pack(read, stripe) => self.finish_pack(read, stripe),
            UploadResult::PackMemory(files) => {
                for (entry, written) in files {
                    self.count_sent(written.data_bytes());
                    self.create_dense(*entry, written);
                }
            }
            UploadResult::Part { file, stored } => {
                if let Some(large) = self.large.get_mut(&file) {
                    large.in_flight -= 1;
                    match stored {
                        Ok(written) => {
                            self.options.progress.bytes.fetch_add(written.data_bytes(), Relaxed);
                            self.uncommitted_bytes += written.data_bytes();
                            large.written.extend(written);
                        }
                        Err(error) => large.bad = Some(error),
                    }
                }
                let again = self.finish_large(file);
                self.tasks.extend(again);
            }
            UploadResult::Again(Ok(item)) => self.add_file(item),
            UploadResult::Again(Err(given_up)) => self.skip(*given_up.entry, given_up.error),
            UploadResult::Stream(entry, Ok(written)) => {
                self.options.progress.bytes_total.fetch_add(written.data_bytes(), Relaxed);
                self.count_sent(written.data_bytes());
                self.create_dense(*entry, written);
            }
            UploadResult::Stream(entry, Err(error)) => self.skip(*entry, error),
            UploadResult::Located(copies) => {
                for (op, located) in copies {
                    match located {
                        Ok(()) => self.submit(op),
                        Err(error) => self.give_up(op.path, op.slot, error),
                    }
                }
            }
        }
    }

    fn finish_pack(&mut self, read: PackedData, stripe: Option<Stripe>) {
        self.unstored_files -= read.whole.len() + read.bad.len();
        for (item, at) in read.whole {
            let Some(stripe) = &stripe else { unreachable!("a stripe with whole files in it was written") };
            self.count_sent(item.content.data_bytes());
            let written = WrittenContent::in_stripe(stripe.clone(), at, item.content.data.iter().cloned());
            self.create_file(item, written);
        }
        self.tasks.extend(read.bad.into_iter().map(|(item, error)| UploadTask::Again(Box::new(item), error)));
    }

    fn count_sent(&mut self, bytes: u64) {
        self.options.progress.bytes.fetch_add(bytes, Relaxed);
        self.uncommitted_bytes += bytes;
    }
}
