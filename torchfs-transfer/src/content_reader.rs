//! [`ContentReader`]: returns one version of a file in order. It fetches whole stripes ahead, as many as keep all nodes
//! busy.

use crate::fetch_plan::pieces;
use crate::moved_content::retry_if_moved;
use crate::tasks::joined;
use bytes::Bytes;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio_util::task::AbortOnDropHandle;
use torchfs_core::layout::{Extent, Stripe};
use torchfs_core::meta::Attr;
use torchfs_core::stripe::StripeRead;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result, StripeId};

/// Most extents that are fetched at a time, however short they are.
const EXTENTS_AHEAD_MAX: usize = 64;

static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// Reads the content of a file from its beginning to its end, without a cache.
#[derive(Debug)]
pub struct ContentReader {
    client: Client,
    attr: Arc<Attr>,
    stripes: HashMap<StripeId, Arc<Stripe>>,
    /// The extents that are not requested yet.
    extents: VecDeque<Extent>,
    fetches: VecDeque<(Extent, AbortOnDropHandle<Result<Vec<Bytes>>>)>,
    arrived: VecDeque<Bytes>,
    /// Offset of the first byte after those that have arrived.
    offset: u64,
}

impl ContentReader {
    /// Opens the present version of a file.
    ///
    /// # Errors
    /// Errors of metadata.
    pub async fn open(client: &Client, ino: InodeId) -> Result<Self> {
        let (attr, content) = client.meta().open(ino).await?;
        Ok(ContentReader {
            client: client.clone(),
            attr: Arc::new(attr),
            stripes: content.stripes.into_iter().map(|stripe| (stripe.id, Arc::new(stripe))).collect(),
            extents: content.extents.into(),
            fetches: VecDeque::new(),
            arrived: VecDeque::new(),
            offset: 0,
        })
    }

    /// The size of the content.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.attr.size
    }

    /// Returns the next bytes, or `None` at the end. Holes are zeros.
    ///
    /// # Errors
    /// If the cluster fails. The bytes before the failure are correct. The next call tries again.
    pub async fn next_bytes(&mut self) -> Result<Option<Bytes>> {
        while self.arrived.is_empty() {
            self.start_fetches();
            let data_at = self.fetches.front().map_or(self.attr.size, |(extent, _)| extent.offset);
            if self.offset < data_at {
                let len = (data_at - self.offset).min(ZEROS.len() as u64);
                self.offset += len;
                return Ok(Some(Bytes::from_static(&ZEROS[..len as usize])));
            }
            let Some((extent, fetch)) = self.fetches.front_mut() else { break };
            match joined(fetch.await).and_then(|pieces| pieces) {
                Ok(pieces) => (self.arrived, self.offset) = (pieces.into(), extent.end()),
                Err(error) => {
                    self.fetches.drain(..).rev().for_each(|(extent, _)| self.extents.push_front(extent));
                    return Err(error);
                }
            }
            self.fetches.pop_front();
            self.start_fetches();
        }
        Ok(self.arrived.pop_front())
    }

    fn start_fetches(&mut self) {
        let window_bytes = self.client.stripes().read_window_bytes();
        while self.fetches.len() < EXTENTS_AHEAD_MAX
            && self.fetches.iter().map(|(extent, _)| u64::from(extent.len)).sum::<u64>() < window_bytes
            && let Some(extent) = self.extents.pop_front()
        {
            let fetch =
                fetch(self.client.clone(), self.attr.clone(), extent, self.stripes.get(&extent.stripe).cloned());
            self.fetches.push_back((extent, AbortOnDropHandle::new(tokio::spawn(fetch))));
        }
    }
}

/// Returns the bytes of an extent, one piece for each shard.
async fn fetch(client: Client, attr: Arc<Attr>, extent: Extent, stripe: Option<Arc<Stripe>>) -> Result<Vec<Bytes>> {
    let stripe = stripe.ok_or_else(|| {
        Error::new(ErrorKind::Protocol, format!("metadata sent an extent without its stripe {}", extent.stripe))
    })?;
    let pieces = pieces(&extent, &stripe)?;
    let reads = pieces.iter().map(|(_, range)| StripeRead { stripe: stripe.clone(), range: range.clone() });
    let answers = client.stripes().read_many(reads.collect()).await;
    let mut fetched = Vec::new();
    for ((offset, range), answer) in pieces.into_iter().zip(answers) {
        fetched.push(retry_if_moved(&client, &attr, offset, range.len(), answer).await?);
    }
    Ok(fetched)
}
