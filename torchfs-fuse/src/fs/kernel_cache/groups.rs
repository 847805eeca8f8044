//! Learns the supplementary groups of users from what the kernel lets them do.
//!
//! Requests name no supplementary groups, and /proc may not show the caller. But the kernel checks permissions before
//! it sends a request. If only the owner and the group may use an inode, any other user of it is in that group.

use super::KernelCache;
use torchfs_core::InodeId;
use torchfs_protocol::meta::Attr;

/// Maximum number of remembered pairs of a user and a group.
const MEMBERSHIPS_MAX: usize = 4096;

/// The users that may use an inode, according to the attributes that the kernel has.
#[derive(Clone, Copy, Debug)]
pub struct AccessRule {
    owner: u32,
    /// The group, if other users have no permission.
    only_group: Option<u32>,
    /// Whether the kernel had another rule before.
    has_changed: bool,
}

impl AccessRule {
    /// The rule after the kernel has received these attributes.
    pub fn after(before: Option<AccessRule>, attr: &Attr) -> AccessRule {
        let (owner, only_group) = (attr.uid, (attr.mode & 0o007 == 0).then_some(attr.gid));
        let differs =
            |before: AccessRule| before.has_changed || (before.owner, before.only_group) != (owner, only_group);
        AccessRule { owner, only_group, has_changed: before.is_some_and(differs) }
    }
}

/// When the kernel has checked the permissions for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PermissionCheck {
    /// In the same system call.
    Now,
    /// In an open(2) that did not reach the mount. The inode may have had other permissions then.
    AtOpen,
}

impl KernelCache {
    /// Call this when the kernel has let a user open, read or search an inode.
    pub fn access_granted(&self, uid: u32, ino: InodeId, check: PermissionCheck) {
        if uid == 0 {
            return;
        }
        let mut tables = self.tables.lock();
        if let Some(rule) = tables.cached.get(&ino).and_then(|cached| cached.access)
            && let Some(group) = rule.only_group
            && rule.owner != uid
            && (check == PermissionCheck::Now || !rule.has_changed)
        {
            if tables.memberships.len() >= MEMBERSHIPS_MAX {
                tables.memberships.clear();
            }
            tables.memberships.insert((uid, group));
        }
    }

    /// The groups by whose permissions a user has used this mount.
    pub fn shown_groups(&self, uid: u32) -> Vec<u32> {
        self.tables.lock().memberships.range((uid, 0)..=(uid, u32::MAX)).map(|&(_, group)| group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::special::ControlInode;
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    #[test]
    fn only_an_access_that_needs_the_group_shows_it() {
        let (cache, ino) = (KernelCache::new(Duration::from_secs(1), Arc::default()), InodeId(7));
        let send = |mode| {
            let any = ControlInode::Stats.attr(SystemTime::UNIX_EPOCH);
            cache.entry_sent(InodeId::ROOT, &Attr { ino, uid: 1, gid: 50, mode, ..any });
        };
        let groups_after = |uid, check| {
            cache.access_granted(uid, ino, check);
            cache.shown_groups(uid)
        };
        send(0o640);
        assert_eq!(groups_after(2, PermissionCheck::AtOpen), [50]);
        assert!(groups_after(1, PermissionCheck::Now).is_empty(), "the owner");
        send(0o644);
        assert!(groups_after(3, PermissionCheck::Now).is_empty(), "everybody may read");
        send(0o640);
        assert!(groups_after(3, PermissionCheck::AtOpen).is_empty(), "the file may be open since before the change");
        assert_eq!(groups_after(3, PermissionCheck::Now), [50]);
    }
}
