//! [`EntryOwners`]: which tokens with a scope have made the entries of a table, for their
//! [shares](torchfs_protocol::share). It is a record beside the table, whose format stays as it is.

use super::key::Key;
use super::keys;
use super::levels::FORMAT_LEVEL_0_4;
use super::tx::{Tx, TxResult};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use torchfs_protocol::security::TokenId;
use torchfs_protocol::share::{ShareOwner, fits_share};

/// The owners in one table. Below format level 10 there is only one, so its share is the whole limit.
pub(super) struct EntryOwners<K> {
    key: Key,
    sender: ShareOwner,
    tokens: BTreeMap<K, TokenId>,
}

impl<K: Ord + Serialize + DeserializeOwned> EntryOwners<K> {
    /// Reads the owners of the table with this key.
    pub(super) fn read(tx: &Tx<'_>, table: &[u8]) -> TxResult<Self> {
        let key = keys::owners_in(table);
        let sender = if tx.format_level()? >= FORMAT_LEVEL_0_4 { tx.scoped_token() } else { None };
        Ok(EntryOwners { tokens: tx.get(&key)?.unwrap_or_default(), key, sender })
    }

    pub(super) fn of(&self, entry: &K) -> ShareOwner {
        self.tokens.get(entry).copied()
    }

    /// Gives a new entry to the sender of the command.
    pub(super) fn add(&mut self, tx: &mut Tx<'_>, entry: K) -> TxResult<()> {
        let Some(token) = self.sender else { return Ok(()) };
        self.tokens.insert(entry, token);
        tx.put(self.key.clone(), &self.tokens)
    }

    /// Forgets the entries that have left the table.
    pub(super) fn keep_those_in<V>(mut self, tx: &mut Tx<'_>, table: &BTreeMap<K, V>) -> TxResult<()> {
        let before = self.tokens.len();
        self.tokens.retain(|entry, _| table.contains_key(entry));
        match self.tokens.len() {
            same if same == before => {}
            0 => tx.delete(self.key),
            _ => tx.put(self.key, &self.tokens)?,
        }
        Ok(())
    }

    /// Whether the sender is within its share of a table that it has just grown. `places` tells how many an entry takes.
    pub(super) fn fits<V>(&self, limit: usize, table: &BTreeMap<K, V>, places: impl Fn(&V) -> usize) -> bool {
        let own = table.iter().filter(|(entry, _)| self.of(entry) == self.sender).map(|(_, value)| places(value)).sum();
        fits_share(limit, own, table.values().map(&places).sum())
    }
}
