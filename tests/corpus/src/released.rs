//! [`ReleasedBytes`]: the bytes that the release encodes for each variant of a message or record.
//!
//! A line of a recording has the bytes in hexadecimal, and then the names of their types and variants in the release.
//! Any of these names may change or vanish. It may only not move to other bytes, as it does if variants are reordered.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::Path;

const RECORDINGS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../compatibility/ced2baa1/bytes");

/// One kind of message or record.
#[derive(Debug)]
pub struct ReleasedBytes<T, E> {
    /// The name of its recording.
    pub name: &'static str,
    /// Encodes as the product does.
    pub encode: fn(&T) -> Vec<u8>,
    /// Decodes as the product does.
    pub decode: fn(&[u8]) -> Result<T, E>,
}

impl<T: Debug, E: Debug> ReleasedBytes<T, E> {
    /// Checks that all recorded bytes decode to the same variants, and encode as before. With `TORCHFS_RECORD_BYTES`,
    /// it records `examples` in that directory instead.
    ///
    /// # Panics
    /// If the encoding has changed.
    pub fn check(&self, examples: impl FnOnce() -> Vec<T>) {
        self.check_except(&[], examples);
    }

    /// [`ReleasedBytes::check`] without the lines whose names begin with one of `unused`.
    ///
    /// # Panics
    /// If the encoding of another line has changed.
    pub fn check_except(&self, unused: &[&str], examples: impl FnOnce() -> Vec<T>) {
        self.check_lines(unused, examples, |digits, value| {
            assert_eq!(to_hex(&(self.encode)(value)), digits, "{}: {value:?}", self.name);
        });
    }

    /// [`ReleasedBytes::check`] for values whose encoding has changed at one place, in at most so many recorded bytes. The new
    /// encoding must decode to the same value.
    ///
    /// # Panics
    /// If the decoding has changed, or more of the encoding.
    pub fn check_changed(&self, changed_bytes_max: usize, examples: impl FnOnce() -> Vec<T>) {
        self.check_lines(&[], examples, |digits, value| {
            let old = from_hex(digits);
            let new = (self.encode)(value);
            let same_before = old.iter().zip(&new).take_while(|(old, new)| old == new).count();
            let same_after = old.iter().rev().zip(new.iter().rev()).take_while(|(old, new)| old == new).count();
            assert!(same_before + same_after + changed_bytes_max >= old.len(), "{digits} is now {}", to_hex(&new));

            let decoded = (self.decode)(&new).expect(digits);
            assert_eq!(format!("{decoded:?}"), format!("{value:?}"), "{}", self.name);
        });
    }

    fn check_lines(&self, unused: &[&str], examples: impl FnOnce() -> Vec<T>, check_value: impl Fn(&str, &T)) {
        let file_name = format!("{}.txt", self.name);
        if let Some(directory) = std::env::var_os("TORCHFS_RECORD_BYTES") {
            std::fs::create_dir_all(&directory).expect("creates");
            return std::fs::write(Path::new(&directory).join(file_name), self.record(&examples())).expect("writes");
        }

        let recording = std::fs::read_to_string(Path::new(RECORDINGS).join(file_name)).expect("a recording");
        let mut lost_names = BTreeMap::new();
        let mut gained_names = BTreeSet::new();
        for line in recording.lines() {
            let (digits, released_names) = line.split_once(' ').expect("bytes and names");
            if unused.iter().any(|names| released_names.starts_with(names)) {
                continue;
            }
            let value = (self.decode)(&from_hex(digits));
            let value = value.unwrap_or_else(|error| panic!("{}: {line}: {error:?}", self.name));
            check_value(digits, &value);

            let before: BTreeSet<_> = names_in(released_names).into_iter().collect();
            let now: BTreeSet<_> = names_in(&format!("{value:?}")).into_iter().collect();
            lost_names.extend(before.difference(&now).map(|name| (name.clone(), line)));
            gained_names.extend(now.difference(&before).cloned());
        }
        lost_names.retain(|name, _| gained_names.contains(name));
        assert!(lost_names.is_empty(), "{}: these variants have other numbers now: {lost_names:#?}", self.name);
    }

    fn record(&self, examples: &[T]) -> String {
        let line = |example| {
            let bytes = (self.encode)(example);
            let value = (self.decode)(&bytes).unwrap_or_else(|error| panic!("{example:?}: {error:?}"));
            format!("{} {}\n", to_hex(&bytes), names_in(&format!("{value:?}")).join(" "))
        };
        examples.iter().map(line).collect::<BTreeSet<_>>().into_iter().collect()
    }
}

/// The words that begin with a capital, each once.
fn names_in(text: &str) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric());
    words.filter(|word| word.starts_with(char::is_uppercase) && seen.insert(*word)).map(str::to_owned).collect()
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat()
}

fn from_hex(digits: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal digits");
    (0..digits.len()).step_by(2).map(byte).collect()
}
