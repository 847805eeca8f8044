//! [`Exclusions`]: patterns of the entries that a sync leaves alone, with the rules of gitignore(5).

use ignore::gitignore::{Gitignore, GitignoreBuilder};
use std::path::Path;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{Attr, FileKind};

/// Patterns like those of a `.gitignore` file. They apply to paths relative to the directory that is synchronized.
#[derive(Clone, Debug)]
pub struct Exclusions(Gitignore);

impl Default for Exclusions {
    fn default() -> Self {
        Exclusions(Gitignore::empty())
    }
}

impl Exclusions {
    /// Compiles patterns. A later one overrides earlier ones; one that begins with `!` includes entries again.
    ///
    /// # Errors
    /// `InvalidInput` if a pattern has no valid syntax.
    pub fn new<S: AsRef<str>>(patterns: impl IntoIterator<Item = S>) -> Result<Self> {
        let mut builder = GitignoreBuilder::new("");
        for pattern in patterns {
            let pattern = pattern.as_ref();
            let invalid =
                |error| Error::caused(ErrorKind::InvalidInput, format!("'{pattern}' is no valid pattern"), error);
            let escaped = match pattern.split_once("./") {
                // In a file, such a line is a comment.
                _ if pattern.starts_with('#') => format!("\\{pattern}"),
                // No relative path begins with "./", so the pattern would protect nothing from `--delete`.
                Some((negation @ ("" | "!"), path)) => format!("{negation}/{path}"),
                _ => pattern.to_owned(),
            };
            builder.add_line(None, &escaped).map_err(invalid)?;
        }
        let built = builder.build();
        built.map(Exclusions).map_err(|error| Error::caused(ErrorKind::InvalidInput, "invalid patterns", error))
    }

    /// Whether there is no pattern.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether an entry is excluded, with everything below it. The path is relative to the synchronized directory.
    /// Unfinished work always is.
    pub(crate) fn contains(&self, path: &Path, is_directory: bool) -> bool {
        is_unfinished(path) || self.matches(path, is_directory)
    }

    /// [`Exclusions::contains`] for an entry of the cluster. Nothing in a snapshot is unfinished.
    pub(crate) fn contains_entry(&self, path: &Path, attr: &Attr) -> bool {
        (is_unfinished(path) && !attr.is_frozen()) || self.matches(path, attr.kind == FileKind::Directory)
    }

    /// Whether a pattern excludes an entry.
    pub(crate) fn matches(&self, path: &Path, is_directory: bool) -> bool {
        !self.0.is_empty() && path != Path::new("") && self.0.matched(path, is_directory).is_ignore()
    }
}

pub(crate) fn is_unfinished(path: &Path) -> bool {
    path.file_name().is_some_and(|name| is_staging_name(name.as_encoded_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_work_as_in_a_gitignore_file() {
        let excluded =
            Exclusions::new(["*.tmp", "/build", "cache/", "a/**/z", "!keep.tmp", "#*#", "./out"]).expect("valid");
        let contains = |path: &str, is_directory| excluded.contains(Path::new(path), is_directory);
        for path in ["x.tmp", "deep/below/x.tmp", "build", "a/b/c/z", "#draft#", "out"] {
            assert!(contains(path, false), "{path}");
        }
        assert!(contains("cache", true) && contains("deep/cache", true));
        for path in ["keep.tmp", "deep/build", "cache", "x.tmp2", ""] {
            assert!(!contains(path, false), "{path}");
        }
        assert!(!Exclusions::default().contains(Path::new("x.tmp"), false));
    }

    #[test]
    fn an_invalid_pattern_is_named() {
        let error = Exclusions::new(["ok", "[z-a]"]).expect_err("no range");
        assert!(error.kind() == ErrorKind::InvalidInput && error.to_string().contains("'[z-a]'"), "{error}");
    }
}
