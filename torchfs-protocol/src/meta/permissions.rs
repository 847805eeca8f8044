//! Access checks by the kernel's rules: mode, owner and groups.

use super::Attr;
use crate::credentials::UserCredentials;

const READ: u32 = 0o4;
const SEARCH: u32 = 0o1;

impl UserCredentials {
    /// Whether the user may read the content of a file or list a directory.
    pub fn may_read(&self, attr: &Attr) -> bool {
        self.has(attr, READ)
    }

    /// Whether the user may look up names in a directory.
    pub fn may_search(&self, attr: &Attr) -> bool {
        self.has(attr, SEARCH)
    }

    /// Only the permissions of the first matching class count.
    fn has(&self, attr: &Attr, permission: u32) -> bool {
        let shift = match attr {
            _ if self.is_root() => return true,
            _ if attr.uid == self.uid => 6,
            _ if attr.gid == self.gid || self.groups.contains(&attr.gid) => 3,
            _ => 0,
        };
        attr.mode >> shift & permission == permission
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{InodeId, Version};
    use crate::meta::{FileKind, Timestamp};

    #[test]
    fn the_first_class_that_applies_decides_and_root_may_do_all() {
        let time = Timestamp::default();
        let attr = |mode| Attr {
            ino: InodeId(2),
            kind: FileKind::File,
            mode,
            nlink: 1,
            uid: 5,
            gid: 6,
            size: 0,
            allocated: 0,
            atime: time,
            mtime: time,
            ctime: time,
            version: Version::NEW,
            rdev: 0,
            xattr_bytes: 0,
            profile: None,
        };
        let user = |uid, gid, groups: &[u32]| UserCredentials { uid, gid, groups: groups.to_vec() };
        let (owner, group, member, other) = (user(5, 9, &[6]), user(7, 6, &[]), user(7, 9, &[1, 6]), user(7, 9, &[1]));
        for (mode, may_read) in [
            (0o400, [true, false, false, false]),
            (0o040, [false, true, true, false]),
            (0o004, [false, false, false, true]),
            (0o311, [false; 4]),
        ] {
            let attr = attr(mode);
            assert_eq!([&owner, &group, &member, &other].map(|user| user.may_read(&attr)), may_read, "{mode:o}");
            assert!(UserCredentials::ROOT.may_read(&attr) && UserCredentials::ROOT.may_search(&attr));
        }
        assert!(other.may_search(&attr(0o311)) && !other.may_search(&attr(0o664)));
        assert!(UserCredentials::ROOT.may_withdraw(5) && owner.may_withdraw(5) && !other.may_withdraw(5));
    }
}
