//! The arguments of `chmod` and `chown`, and the mode of `mkdir`.

use clap::Args;
use std::ffi::OsString;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs chmod 777 /teams/vision          all users may create files there
  torchfs chmod -R a+rX /datasets/images   all users may read the tree

Mounts enforce owner and mode. Commands and URLs check only the token.")]
pub struct ChmodArgs {
    /// Also change everything below directories, except symbolic links and snapshots
    #[arg(short = 'R', short_alias = 'r', long)]
    pub recursive: bool,
    /// Octal, as 2775, or symbolic, as g+w,o-rwx. X means x for directories and executable files
    #[arg(value_parser = ModeChange::parse)]
    pub mode: ModeChange,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  torchfs chown ada /users/ada
  torchfs chown -R :2000 /teams/vision     only the group

The cluster stores numeric ids, so they must mean the same users and groups on all machines.")]
pub struct ChownArgs {
    /// Also change everything below directories, except snapshots
    #[arg(short = 'R', short_alias = 'r', long)]
    pub recursive: bool,
    /// USER, USER:GROUP or :GROUP. Each is a number, or a name in /etc/passwd or /etc/group
    #[arg(value_parser = Ownership::parse)]
    pub owner: Ownership,
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<OsString>,
}

/// A mode as chmod(1) takes it.
#[derive(Clone, Debug)]
pub struct ModeChange(Vec<ModeClause>);

/// Clears some bits, and then sets some.
#[derive(Clone, Copy, Debug)]
struct ModeClause {
    cleared: ModeBits,
    set: ModeBits,
}

#[derive(Clone, Copy, Debug, Default)]
struct ModeBits {
    always: u32,
    /// Those of `X`.
    if_executable: u32,
}

impl ModeChange {
    pub fn parse(text: &str) -> Result<Self, String> {
        let bits = |always| ModeBits { always, if_executable: 0 };
        let clauses = if text.bytes().all(|byte| byte.is_ascii_digit()) {
            let mode = u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o7777);
            mode.map(|mode| vec![ModeClause { cleared: bits(0o7777), set: bits(mode) }])
        } else {
            text.split(',').map(ModeClause::parse).collect()
        };
        let expected = "expected an octal mode up to 7777, or clauses like u=rw,go-w with u, g, o or a before the sign";
        clauses.map(ModeChange).ok_or_else(|| expected.to_owned())
    }

    /// The new mode of a file.
    pub fn of_file(&self, mode: u32) -> u32 {
        self.apply(mode, |mode| mode & 0o111 != 0)
    }

    /// The new mode of a directory.
    pub fn of_directory(&self, mode: u32) -> u32 {
        self.apply(mode, |_| true)
    }

    fn apply(&self, mode: u32, is_executable: fn(u32) -> bool) -> u32 {
        self.0.iter().fold(mode, |mode, clause| {
            let all = |bits: ModeBits| bits.always | if is_executable(mode) { bits.if_executable } else { 0 };
            mode & !all(clause.cleared) | all(clause.set)
        })
    }
}

impl ModeClause {
    fn parse(text: &str) -> Option<Self> {
        let (classes, rest) = text.split_at(text.find(['+', '-', '=']).filter(|at| *at > 0)?);
        let mut affected = 0;
        for class in classes.chars() {
            affected |= [0o4700, 0o2070, 0o1007, 0o7777]["ugoa".find(class)?];
        }
        let (sign, letters) = rest.split_at(1);
        let (mut named, none) = (ModeBits::default(), ModeBits::default());
        for letter in letters.chars() {
            match letter {
                'X' => named.if_executable = affected & 0o111,
                _ => named.always |= affected & [0o444, 0o222, 0o111, 0o6000, 0o1000]["rwxst".find(letter)?],
            }
        }
        Some(match sign {
            "+" => ModeClause { cleared: none, set: named },
            "-" => ModeClause { cleared: named, set: none },
            _ => ModeClause { cleared: ModeBits { always: affected, ..none }, set: named },
        })
    }
}

/// An owner, a group, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
}

impl Ownership {
    fn parse(text: &str) -> Result<Self, String> {
        let (user, group) = text.split_once(':').map_or((text, None), |(user, group)| (user, Some(group)));
        if group.unwrap_or(user).is_empty() {
            return Err("expected USER, USER:GROUP or :GROUP".to_owned());
        }
        let uid = (!user.is_empty()).then(|| number_in("/etc/passwd", user)).transpose()?;
        Ok(Ownership { uid, gid: group.map(|group| number_in("/etc/group", group)).transpose()? })
    }
}

/// The number of a user or group. Both files have it in their third column.
fn number_in(file: &str, name: &str) -> Result<u32, String> {
    // For chown(2), the highest number means no change.
    if let Some(number) = name.parse().ok().filter(|number| *number != u32::MAX) {
        return Ok(number);
    }
    let text = std::fs::read(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let number = |line: &str| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok();
    let found = String::from_utf8_lossy(&text).lines().find_map(number);
    found.ok_or_else(|| format!("{file} has no '{name}': give its number, which id(1) and getent(1) show"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_change_as_with_chmod() {
        for (text, before, file, directory) in [
            ("2775", 0o4600, 0o2775, 0o2775),
            ("a+rX", 0o600, 0o644, 0o755),
            ("a+rX", 0o700, 0o755, 0o755),
            ("g+ws,o=", 0o644, 0o2660, 0o2660),
            ("go-rw,u=x,a+t", 0o4666, 0o1100, 0o1100),
        ] {
            let change = ModeChange::parse(text).unwrap();
            assert_eq!((change.of_file(before), change.of_directory(before)), (file, directory), "{text}");
        }
        for text in ["", "8", "17777", "+7", "+x", "u", "u+q", "é+r", "u+r,", "u+r-w"] {
            assert!(ModeChange::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn owners_are_numbers_or_names() {
        for (text, uid, gid) in [("7", Some(7), None), (":8", None, Some(8)), ("root:root", Some(0), Some(0))] {
            assert_eq!(Ownership::parse(text), Ok(Ownership { uid, gid }));
        }
        for text in ["", ":", "7:", "roo", "4294967295", "7:no such group"] {
            assert!(Ownership::parse(text).is_err(), "{text}");
        }
    }
}
