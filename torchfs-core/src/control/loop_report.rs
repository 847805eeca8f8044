//! [`LoopReport`]: the text with which a training loop tells `.torchfs/schedule` how long it has waited for batches.

use crate::cache::LoopTime;
use crate::policy::OrderName;
use serde::Deserialize;

/// A longer text is an order.
const TEXT_BYTES_MAX: usize = 4096;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoopReport {
    name: OrderName,
    pub epoch: u64,
    /// Since the last report.
    pub loop_time: LoopTime,
}

impl LoopReport {
    /// `None` for any other text.
    pub fn parse(text: &[u8]) -> Option<LoopReport> {
        (text.len() <= TEXT_BYTES_MAX).then(|| serde_json::from_slice(text).ok())?
    }

    /// The workers of a stream add words to the name of their loader.
    pub fn is_for(&self, name: &OrderName) -> bool {
        name.as_str().strip_prefix(self.name.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    }
}
