//! The format level determines which entries the log may hold, and the effect of applying them.
//! `docs/internals/metadata-state.md` lists the levels.
//!
//! The level is part of the state, so all replicas change it at the same entry.

use super::keys;
use super::tx::{Tx, TxError, TxResult};
use crate::kv::KvRead;
use serde::{Deserialize, Serialize};
use torchfs_protocol::meta::FORMAT_LEVEL;
use torchfs_protocol::{Error, ErrorKind, Result};

/// The record of the active level. Without this record the level is 1.
#[derive(Debug, Serialize, Deserialize)]
struct ActiveLevel {
    level: u32,
    /// The release that set it.
    release: String,
}

/// The active format level. Fails with [`ErrorKind::Protocol`] if this release does not support the level.
pub fn format_level(view: &dyn KvRead) -> Result<u32> {
    Ok(read(&Tx::new(view))?)
}

impl Tx<'_> {
    /// The format level at which the command is applied.
    pub(super) fn format_level(&self) -> TxResult<u32> {
        if let Some(level) = self.known_format_level.get() {
            return Ok(*level);
        }
        let level = read(self)?;
        Ok(*self.known_format_level.get_or_init(|| level))
    }
}

fn read(tx: &Tx<'_>) -> TxResult<u32> {
    match tx.get::<ActiveLevel>(&keys::format_level())? {
        Some(active) => check(active.level, &active.release).map(|()| active.level),
        None => Ok(1),
    }
}

pub(super) fn set(tx: &mut Tx<'_>, level: u32, release: &str) -> TxResult<()> {
    check(level, release)?;
    if level > tx.format_level()? {
        tx.put(keys::format_level(), &ActiveLevel { level, release: release.to_owned() })?;
    }
    Ok(())
}

/// Stops a replica that would apply entries differently from the others.
fn check(level: u32, release: &str) -> TxResult<()> {
    if level <= FORMAT_LEVEL {
        return Ok(());
    }
    let message = format!(
        "the metadata cluster uses format level {level}, and this release ({}) knows levels up to {FORMAT_LEVEL}: \
         install torchfs {release} or later on this node",
        env!("CARGO_PKG_VERSION")
    );
    Err(TxError::Broken(Error::new(ErrorKind::Protocol, message)))
}
