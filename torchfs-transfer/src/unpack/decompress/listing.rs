//! [`InputListing`]: finds the files of all sources. The report counts or names each entry that is left out.

use super::source::{CompressedSource, InputLocation, TreeInput};
use crate::local_tree::LocalTree;
use crate::tasks::blocking;
use crate::unpack::member::is_of_macos;
use crate::unpack::options::UnpackOptions;
use crate::unpack::report::{UnpackProblem, UnpackReport};
use futures::TryStreamExt;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::namespace::TreeRoot;
use torchfs_core::{Client, Error, ErrorKind, IoContext, RemotePath, Result};
use torchfs_objects::{ObjectInfo, ObjectSource};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{FileKind, Name, Timestamp};

const NOT_REGULAR: &str =
    "is a symbolic link or special file, and is not read; `torchfs put -rL` copies what links lead to";

pub struct InputListing {
    options: Arc<UnpackOptions>,
    /// The index of the source that is being listed.
    source: usize,
    inputs: Vec<TreeInput>,
    report: UnpackReport,
}

impl InputListing {
    pub fn new(options: Arc<UnpackOptions>) -> Self {
        InputListing { options, source: 0, inputs: Vec::new(), report: UnpackReport::default() }
    }

    /// Adds the files of the next source. Fails if its listing is incomplete.
    pub async fn with(mut self, client: &Client, source: &CompressedSource, target: &RemotePath) -> Result<Self> {
        match source.clone() {
            CompressedSource::Stored(top) => self.add_stored(client, top, target).await?,
            CompressedSource::Local(top) => self = blocking(move || self.add_local(&top).map(|()| self)).await??,
            CompressedSource::Objects(objects, Some(object)) => self.add_object(&objects, object),
            CompressedSource::Objects(objects, None) => {
                let mut listed = objects.list();
                while let Some(object) = listed.try_next().await? {
                    self.add_object(&objects, object);
                }
            }
        }
        self.source += 1;
        Ok(self)
    }

    /// The files in the order of their outputs. Of several with one output, the first stays and the others fail.
    /// Fails with `InvalidInput` if no file is compressed.
    pub fn finish(mut self) -> Result<(Vec<TreeInput>, UnpackReport)> {
        if self.report.failed.is_empty() && !self.inputs.iter().any(TreeInput::is_compressed) {
            let message = "no file ends with .gz, .zst, .zstd, .bz2 or .xz; for archives, name them, as in DIR/*.tar; \
                           `torchfs put -r` copies other files";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        self.inputs.sort_by(|one, other| (one.source, &one.path).cmp(&(other.source, &other.path)));
        let mut by_output = BTreeMap::<PathBuf, TreeInput>::new();
        for input in self.inputs {
            let Some(first) = by_output.get(&input.output_path()) else {
                by_output.insert(input.output_path(), input);
                continue;
            };
            let message = format!("would replace the result of '{}'; exclude one of them", first.shown());
            let error = Error::new(ErrorKind::Exists, message);
            self.report.failed.push(UnpackProblem { archive: input.source, member: Some(input.path), error });
        }
        Ok((by_output.into_values().collect(), self.report))
    }

    async fn add_stored(&mut self, client: &Client, top: RemotePath, target: &RemotePath) -> Result<()> {
        let attr = client.stat(&top).await?;
        let root = TreeRoot::from(&attr);
        let target = client.stat(target).await.if_found()?.map(|attr| attr.ino);
        let name = top.file_name().filter(|_| attr.kind != FileKind::Directory);
        let mut waiting = vec![(PathBuf::from(name.unwrap_or_default()), attr)];
        while let Some((path, attr)) = waiting.pop() {
            match attr.kind {
                kind if self.omits(&path, kind) => {}
                FileKind::Directory => {
                    let mut entries = client.list(top.join(path.as_os_str().as_bytes())).await?;
                    entries.retain(|entry| root.includes(entry) && Some(entry.attr.ino) != target);
                    for entry in entries {
                        waiting.push((path.join(OsStr::from_bytes(entry.name.as_bytes())), entry.attr));
                    }
                }
                FileKind::File => {
                    let version = format!("{} {} {}", attr.ino.0, attr.version.0, attr.mtime.as_nanos());
                    let location = InputLocation::Stored(attr.ino);
                    let input =
                        TreeInput { source: self.source, path, size: attr.size, mode: attr.mode, version, location };
                    if input.is_compressed() || target != Some(root.ino) {
                        self.inputs.push(input);
                    }
                }
                _ => self.refuse(path, NOT_REGULAR),
            }
        }
        Ok(())
    }

    fn add_local(&mut self, top: &Path) -> Result<()> {
        let real = top.canonicalize().io(|| "on this machine")?;
        let tree = Arc::new(LocalTree::new(&real)?);
        let name = top.file_name().filter(|_| !real.is_dir());
        let mut waiting = vec![(PathBuf::from(name.unwrap_or_default()), real)];
        while let Some((path, real)) = waiting.pop() {
            let action = || format!("list {}", real.display());
            let found = real.symlink_metadata().io(action)?;
            if self.omits(&path, if found.is_dir() { FileKind::Directory } else { FileKind::File }) {
                continue;
            }
            if found.is_dir() {
                for entry in real.read_dir().io(action)? {
                    let entry = entry.io(action)?;
                    waiting.push((path.join(entry.file_name()), entry.path()));
                }
            } else if found.is_file() {
                let version = format!("{} {}.{:09}", found.ino(), found.mtime(), found.mtime_nsec());
                let location = InputLocation::Local(tree.clone(), real);
                let source = self.source;
                self.inputs.push(TreeInput { source, path, size: found.len(), mode: found.mode(), version, location });
            } else {
                self.refuse(path, NOT_REGULAR);
            }
        }
        Ok(())
    }

    fn add_object(&mut self, objects: &ObjectSource, object: ObjectInfo) {
        let path = PathBuf::from(&object.key);
        let is_directory_marker = object.size == 0 && (object.key.is_empty() || object.key.ends_with('/'));
        if is_directory_marker
            || path.ancestors().skip(1).any(|above| self.omits(above, FileKind::Directory))
            || self.omits(&path, FileKind::File)
        {
            return;
        }
        if object.key.split('/').any(|name| matches!(name, "" | "." | "..") || Name::new(name).is_err()) {
            return self.refuse(path, "this key cannot be a path");
        }
        let version = match object.modified {
            Some(time) if !object.etag.is_empty() => format!("{} {}", Timestamp::from(time).seconds, object.etag),
            _ => object.etag.clone(),
        };
        let size = object.size;
        let location = InputLocation::Object(objects.clone(), object);
        self.inputs.push(TreeInput { source: self.source, path, size, mode: 0o666, version, location });
    }

    /// Whether the options leave an entry out. If so, it is counted.
    fn omits(&mut self, path: &Path, kind: FileKind) -> bool {
        let is_directory = kind == FileKind::Directory;
        let name = path.file_name().unwrap_or_default().as_bytes();
        if is_of_macos(name, is_directory) && !self.options.keep_macos_files {
            self.report.macos_files += 1;
            return true;
        }
        let is_excluded = self.options.exclusions.contains(path, is_directory);
        self.report.excluded += u64::from(is_excluded);
        is_excluded
    }

    fn refuse(&mut self, path: PathBuf, reason: &str) {
        let error = Error::new(ErrorKind::Unsupported, reason);
        self.report.failed.push(UnpackProblem { archive: self.source, member: Some(path), error });
    }
}
