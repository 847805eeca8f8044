//! [`UserCredentials`]: the user that announces, warms or pins files. A user can do that only with files that it may
//! read, by the kernel's rules: mode, owner and groups.

use serde::{Deserialize, Serialize};

/// A user, as the kernel identifies it in access checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCredentials {
    /// The user.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// Its supplementary groups.
    pub groups: Vec<u32>,
}

impl UserCredentials {
    /// The superuser. It may read everything.
    pub const ROOT: UserCredentials = UserCredentials { uid: 0, gid: 0, groups: Vec::new() };

    /// Whether this is the superuser.
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    /// Whether this user may withdraw the requests of `owner`.
    pub fn may_withdraw(&self, owner: u32) -> bool {
        self.is_root() || self.uid == owner
    }
}
