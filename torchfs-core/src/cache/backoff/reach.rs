//! [`EpochReach`]: notices epochs that end early. Few of the files that such an order names are read.

/// An epoch ends early if less than this part of its entries is read.
const SHORT_EPOCH_PART: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct EpochReach {
    epoch: Option<u64>,
    /// The reads that this epoch lacks to count as read.
    lacking_reads: u64,
    was_short: bool,
}

impl EpochReach {
    pub fn begin(&mut self, epoch: u64, entries: u64) {
        match self.epoch.replace(epoch) {
            // A program may only look at the first batch of its first epoch.
            None => {}
            Some(earlier) if earlier == epoch => {}
            Some(_) => self.was_short = std::mem::replace(&mut self.lacking_reads, entries / SHORT_EPOCH_PART) > 0,
        }
    }

    /// The next epoch is a new one, whatever its number.
    pub fn end(&mut self) {
        self.epoch = self.epoch.and(Some(u64::MAX));
    }

    pub fn note_read(&mut self) {
        self.lacking_reads = self.lacking_reads.saturating_sub(1);
    }

    /// Whether the previous epoch has ended early, and the present one may too.
    pub fn is_short(&self) -> bool {
        self.was_short && self.lacking_reads > 0
    }
}
