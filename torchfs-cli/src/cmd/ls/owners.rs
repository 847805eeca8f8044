//! Names of users and groups, as this machine knows them: from its files, LDAP or another name service.

use nix::unistd::{Group, User};
use std::collections::HashMap;

/// Names by number, each looked up once. A number without a name is shown as it is.
#[derive(Debug, Default)]
pub struct Owners {
    users: HashMap<u32, String>,
    groups: HashMap<u32, String>,
}

impl Owners {
    pub fn user(&mut self, uid: u32) -> String {
        let find = || User::from_uid(uid.into()).ok().flatten().map_or(uid.to_string(), |user| user.name);
        self.users.entry(uid).or_insert_with(find).clone()
    }

    pub fn group(&mut self, gid: u32) -> String {
        let find = || Group::from_gid(gid.into()).ok().flatten().map_or(gid.to_string(), |group| group.name);
        self.groups.entry(gid).or_insert_with(find).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_without_a_name_are_shown_as_they_are() {
        let mut owners = Owners::default();
        assert_eq!([owners.user(0), owners.group(0)], ["root", "root"]);
        assert_eq!([owners.user(3_999_999_999), owners.group(3_999_999_998)], ["3999999999", "3999999998"]);
    }
}
