//! Refuses samples whose paths lead into a snapshot, and by a symbolic link out of it.

use super::files::ListedRows;
use super::invalid;
use super::rows::SampleRows;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::remote_path::RemotePath;
use std::collections::BTreeMap;
use torchfs_protocol::meta::FROZEN_VERSION;

/// Most directories with `@` that are examined. Live data may have one for each mail address.
const CANDIDATES_MAX: usize = 256;

/// The live files of a dataset. It keeps one for each directory that may be a snapshot.
#[derive(Default)]
pub(super) struct LiveFiles {
    first: Option<RemotePath>,
    by_candidate: BTreeMap<RemotePath, RemotePath>,
}

impl LiveFiles {
    /// Those of lines and archives are examined when they are found.
    pub fn of(rows: &SampleRows) -> LiveFiles {
        let mut live = LiveFiles::default();
        match rows {
            SampleRows::Listed(listed) => live.add_listed(listed),
            SampleRows::Ranges(files, _) => {
                for (path, _) in files.versions.iter().filter(|(_, file)| file.key.version != FROZEN_VERSION) {
                    live.add(path.bytes());
                }
            }
            SampleRows::Indexed(_) | SampleRows::Records(_) => {}
        }
        live
    }

    pub fn add(&mut self, path: &[u8]) {
        self.first.get_or_insert_with(|| RemotePath::new(path));
        let mut end = 0;
        for name in path.split_inclusive(|&byte| byte == b'/') {
            end += name.len();
            if name.ends_with(b"/") && name.contains(&b'@') && self.by_candidate.len() < CANDIDATES_MAX {
                self.by_candidate.entry(RemotePath::new(&path[..end - 1])).or_insert_with(|| RemotePath::new(path));
            }
        }
    }

    /// For files below a directory that is in a snapshot.
    pub fn refuse_all(self) -> Result<()> {
        self.first.map_or(Ok(()), |path| Err(link_error(&path)))
    }

    /// Refuses those that have a snapshot on their path.
    pub async fn refuse_linked(self, client: &Client) -> Result<()> {
        for (directory, file) in self.by_candidate {
            let attr = match client.stat(&directory).await {
                // A scope may have the files, and not the directories above them.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => continue,
                attr => attr?,
            };
            if attr.version == FROZEN_VERSION {
                return Err(link_error(&file));
            }
        }
        Ok(())
    }

    fn add_listed(&mut self, listed: &ListedRows) {
        let mut last_directory = None;
        for position in (0..listed.len() as u32).map(|row| listed.position(row)) {
            let path = listed.path(position);
            let [_, _, directory, _] = path;
            if listed.listing.file(position).key.version != FROZEN_VERSION && last_directory != Some(directory) {
                last_directory = Some(directory);
                self.add(&path.concat());
            }
        }
    }
}

fn link_error(path: &RemotePath) -> Error {
    invalid(format!(
        "a symbolic link leads out of the snapshot, so {path} can still change: name the live data by its own path, \
         or make a snapshot of a directory that contains the targets, with relative links"
    ))
}
