//! [`SeenCertificates`]: the tokens with which peers have connected to a server.

use super::subject::{Role, Subject, TokenId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The tokens of all certificates that a server has accepted. The cluster's authority has signed each, which bounds
/// their number. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct SeenCertificates(Arc<Mutex<BTreeMap<TokenId, Role>>>);

impl SeenCertificates {
    pub(crate) fn note(&self, subject: &Subject) {
        self.0.lock().insert(subject.token, subject.role);
    }

    /// Each token with the role of its latest certificate.
    pub fn tokens(&self) -> BTreeMap<TokenId, Role> {
        self.0.lock().clone()
    }
}
