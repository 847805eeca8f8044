//! Tokens and access rules.

use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::security::{PublicKey, SecurityOp, SecurityState, TokenId, TokenRecord, unknown_token};

impl NamespaceModel {
    pub(super) fn change_security(&mut self, op: &SecurityOp) -> Result<()> {
        match op {
            SecurityOp::CreateToken(token) => {
                if token.id == TokenId::NONE {
                    return fail(ErrorKind::InvalidInput, "the id 0");
                }
                let now = self.now;
                if self.tokens.get(&token.id).is_some_and(|record| !record.is_obsolete(now)) {
                    return fail(ErrorKind::Exists, "the id is in use");
                }
                self.tokens.retain(|_, record| !record.is_obsolete(now));
                self.tokens.insert(token.id, TokenRecord::new(token, now));
            }
            SecurityOp::RevokeToken(id) => match self.tokens.get_mut(id) {
                Some(record) => {
                    record.revoke(self.now);
                    self.map_version += 1;
                }
                None => return fail(ErrorKind::NotFound, "there is no such token"),
            },
            SecurityOp::SetPlainAccess(allows_plain) => self.allows_plain = Some(*allows_plain),
            // Clients cannot read it from the metadata.
            SecurityOp::ReplaceAuthority(_) => {}
        }
        Ok(())
    }

    pub(super) fn use_token(&mut self, id: TokenId, key: Option<&PublicKey>) -> Result<()> {
        let record = self.tokens.get_mut(&id).ok_or_else(|| unknown_token(id))?;
        match key {
            Some(key) => record.note_use(id, key, self.now),
            None => record.note_renewal(id, self.now),
        }
    }

    pub(super) fn security(&self) -> SecurityState {
        SecurityState::new(self.allows_plain.unwrap_or(true), self.tokens.clone())
    }
}
