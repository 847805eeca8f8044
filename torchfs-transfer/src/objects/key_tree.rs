//! [`KeyTree`]: turns the sorted keys of a listing into a walk through directories. It does no I/O, and remembers only
//! the path of the last key.
//!
//! The rule: every step has a valid [`Name`], so no key leads out of the tree. A directory wins over an object with its
//! name.

use std::collections::VecDeque;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_objects::ObjectInfo;
use torchfs_protocol::meta::Name;

/// Tools put a word into the object of a directory: the console of Google has written "placeholder".
const PLACEHOLDER_BYTES_MAX: u64 = 64;

/// A step of the walk. In a directory, a name is followed only by greater names and by its own prefixes.
#[derive(Debug)]
pub enum KeyStep {
    /// A directory in the current one becomes the current one.
    Enter(Name),
    /// The current directory has no further entries.
    Leave,
    /// An object in the current directory.
    File(Name, ObjectInfo),
    /// An object with the name of a directory, which is empty or has a placeholder.
    Marker(ObjectInfo),
    /// An object that cannot be a file.
    Refused(ObjectInfo, Error),
}

/// Converts keys to steps.
#[derive(Debug, Default)]
pub struct KeyTree {
    /// The path of the current directory.
    path: Vec<Name>,
    /// Objects whose name a directory may still take, with their depth. `a.txt` is listed between `a` and `a/b`.
    undecided: Vec<(usize, Name, ObjectInfo)>,
    last_key: Option<String>,
    breaks_byte_order: bool,
    /// Azure with a hierarchical namespace sorts `/` before all other characters.
    breaks_path_order: bool,
    /// The steps that are certain.
    pub steps: VecDeque<KeyStep>,
}

impl KeyTree {
    /// Adds the next object of the listing. Fails with `Unsupported` if the listing is not sorted.
    pub fn push(&mut self, object: ObjectInfo) -> Result<()> {
        let names = match self.last_key.replace(object.key.clone()) {
            Some(last) if last == object.key => Err(refusal("the listing has this key twice")),
            Some(last) => {
                self.check_order(&last, &object.key)?;
                names_of(&object)
            }
            None => names_of(&object),
        };
        let (directories, file) = match names {
            Ok(names) => names,
            // Consoles make markers such as `/` and `a//`. No content is lost with them.
            Err(_) if object.size == 0 && object.key.ends_with('/') => {
                self.steps.push_back(KeyStep::Marker(object));
                return Ok(());
            }
            Err(error) => {
                self.steps.push_back(KeyStep::Refused(object, error));
                return Ok(());
            }
        };
        let common = self.path.iter().zip(&directories).take_while(|(open, name)| open == name).count();
        while self.path.len() > common {
            self.leave();
        }
        for name in directories.into_iter().skip(common) {
            self.decide_before(Some(&name));
            self.steps.push_back(KeyStep::Enter(name.clone()));
            self.path.push(name);
        }
        if let Some(name) = file {
            self.decide_before(Some(&name));
            self.undecided.push((self.path.len(), name, object));
        } else if object.size > 0 {
            self.steps.push_back(KeyStep::Marker(object));
        }
        Ok(())
    }

    /// Ends the listing. The last step leaves the top directory.
    pub fn finish(&mut self) {
        for _ in 0..=self.path.len() {
            self.leave();
        }
    }

    /// Whether `push` has failed.
    pub fn is_unsorted(&self) -> bool {
        self.breaks_byte_order && self.breaks_path_order
    }

    fn check_order(&mut self, last: &str, key: &str) -> Result<()> {
        self.breaks_byte_order |= key < last;
        self.breaks_path_order |= key.split('/').lt(last.split('/'));
        if self.is_unsorted() {
            let message = format!("the server does not list keys in sorted order: {key:?} follows {last:?}");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(())
    }

    fn leave(&mut self) {
        self.decide_before(None);
        self.path.pop();
        self.steps.push_back(KeyStep::Leave);
    }

    /// Decides on the objects of the current directory that no directory after the entry `next` can be named like.
    fn decide_before(&mut self, next: Option<&Name>) {
        let depth = self.path.len();
        let is_decided = |(at, name, _): &mut (usize, Name, ObjectInfo)| {
            let rest = next.and_then(|next| next.as_bytes().strip_prefix(name.as_bytes()));
            *at == depth && rest.and_then(<[u8]>::first).is_none_or(|byte| *byte > b'/')
        };
        while let Some((_, name, object)) = self.undecided.pop_if(is_decided) {
            self.steps.push_back(match object.size {
                _ if next != Some(&name) => KeyStep::File(name, object),
                0 => KeyStep::Marker(object),
                _ => KeyStep::Refused(object, refusal("other keys need a directory with this name")),
            });
        }
    }
}

/// The directories of a key, and its file. A key that ends with `/` has only directories.
fn names_of(object: &ObjectInfo) -> Result<(Vec<Name>, Option<Name>)> {
    let name = |part: &str| match part {
        "" => Err(refusal("a key with '//' cannot be a path")),
        "." | ".." => Err(refusal(&format!("a key with the component '{part}' cannot be a path"))),
        part => Name::new(part),
    };
    let mut parts = object.key.split('/');
    let file = match parts.next_back().unwrap_or_default() {
        "" if object.size > PLACEHOLDER_BYTES_MAX => {
            return Err(refusal(
                "a key that ends with '/' is a directory, but this one has content; rename the object",
            ));
        }
        "" => None,
        last => Some(name(last)?),
    };
    Ok((parts.map(name).collect::<Result<_>>()?, file))
}

fn refusal(reason: &str) -> Error {
    Error::new(ErrorKind::Unsupported, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The steps for objects with content, and for empty ones if the key begins with `0:`.
    fn steps(keys: &[&str]) -> Result<String> {
        let mut tree = KeyTree::default();
        for key in keys {
            let (key, size) =
                key.strip_prefix("0:").map_or((*key, if *key == "full/" { 65 } else { 11 }), |key| (key, 0));
            tree.push(ObjectInfo::new(key, size, "etag"))?;
        }
        tree.finish();
        let text = |step: KeyStep| match step {
            KeyStep::Enter(name) => format!("{name}("),
            KeyStep::Leave => ")".to_owned(),
            KeyStep::File(name, _) => name.to_string(),
            KeyStep::Marker(object) => format!("marker:{}", object.key),
            KeyStep::Refused(object, _) => format!("refused:{}", object.key),
        };
        Ok(tree.steps.into_iter().map(text).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn a_directory_wins_over_an_object_with_its_name() {
        let walk = steps(&["a", "a.d/x", "a.txt", "a/b", "a0", "b", "b.txt"]).unwrap();
        assert_eq!(walk, "a.d( x ) a.txt refused:a a( b ) a0 b.txt b )");
        assert_eq!(steps(&["0:", "0:a", "a/b", "0:c/", "d/"]).unwrap(), "marker:a a( b ) c( ) d( marker:d/ ) )");
    }

    #[test]
    fn no_key_leads_out_of_the_tree() {
        let long = format!("c/{}", "x".repeat(256));
        for key in ["../x", "/x", "a//b", "a/./b", "a/../../x", "a/..", "0:a//b", "a/\0", "full/", &long] {
            assert_eq!(steps(&[key]).unwrap(), format!("refused:{} )", key.trim_start_matches("0:")));
        }
        assert_eq!(steps(&["0:/", "0:a//"]).unwrap(), "marker:/ marker:a// )");
        assert_eq!(steps(&["a", "a"]).unwrap(), "refused:a a )");
    }

    #[test]
    fn a_listing_is_sorted_by_bytes_or_by_components() {
        assert_eq!(steps(&["0:a", "a/b", "a.txt"]).unwrap(), "marker:a a( b ) a.txt )");
        for keys in [&["b", "a"][..], &["a/x", "a.txt", "a/y"]] {
            assert_eq!(steps(keys).expect_err("not sorted").kind(), ErrorKind::Unsupported);
        }
    }
}
