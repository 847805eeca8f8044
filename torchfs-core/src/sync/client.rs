//! [`Client`]: each method waits for the one of the asynchronous client that has its name.

use super::data::SampleSet;
use super::files::{FileReader, FileWriter, Upload};
use super::host::{Iter, RuntimeHost};
use super::staged::StagedDirectory;
use crate::AsPath;
use crate::client::{self, ClientBuilder, OpenOptions, UploadOptions};
use crate::data::Source;
use crate::error::Result;
use crate::namespace::WalkEntry;
use crate::remote_path::RemotePath;
use bytes::Bytes;
use std::sync::Arc;
use torchfs_protocol::meta::{Attr, DirEntry};

/// A connection to a cluster whose calls block. Cheap to clone. Its methods have the rules and the errors of the
/// [asynchronous client](crate::Client), and [`Client::block_on`] reaches the others of that.
///
/// It [shuts down](Client::shutdown) when its last clone, dataset, file and iterator are dropped.
#[derive(Clone, Debug)]
pub struct Client(Arc<RuntimeHost>);

impl ClientBuilder {
    /// Connects a [synchronous client](Client). It follows `TORCHFS_AGENT_TIMEOUT` and `TORCHFS_MEMORY`, as with the
    /// [default cache](ClientBuilder::default_cache).
    ///
    /// # Errors
    /// As [`ClientBuilder::connect`].
    pub fn connect_sync(self) -> Result<Client> {
        Client::over(self.following_job().connect())
    }
}

impl Client {
    /// Returns the settings of a new connection, for [`ClientBuilder::connect_sync`].
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Connects to the cluster that the commands of this user reach, without a cache.
    pub fn connect_default() -> Result<Client> {
        Client::builder().connect_sync()
    }

    /// A client of a new, empty cluster inside this process. Requires the feature `test-util`.
    #[cfg(any(test, feature = "test-util"))]
    pub fn in_memory() -> Result<Client> {
        Client::over(client::Client::in_memory())
    }

    pub(crate) fn over(connect: impl Future<Output = Result<client::Client>> + Send) -> Result<Client> {
        RuntimeHost::start(connect).map(Client)
    }

    /// The client below this one, for its statistics and for [`Client::block_on`].
    pub fn as_async(&self) -> &client::Client {
        self.0.client()
    }

    /// Waits for any call, such as `client.block_on(client.as_async().create_snapshot("/data", "v1"))`.
    pub fn block_on<T: Send>(&self, future: impl Future<Output = T> + Send) -> T {
        self.0.block_on(future)
    }

    /// Finds the samples of a dataset.
    pub fn dataset(&self, source: Source) -> Result<SampleSet> {
        Ok(SampleSet { data: self.block_on(self.as_async().dataset(source))?, host: self.0.clone() })
    }

    /// Reads a whole file.
    pub fn read_file<F>(&self, path: impl AsPath<F>) -> Result<Bytes> {
        self.block_on(self.as_async().read_file(path.path_bytes()))
    }

    /// Creates a file or atomically replaces its whole content.
    pub fn write_file<F>(&self, path: impl AsPath<F>, data: impl Into<Bytes>) -> Result<Attr> {
        self.block_on(self.as_async().write_file(path.path_bytes(), data.into()))
    }

    /// Opens the present version of a file for reading.
    pub fn open<F>(&self, path: impl AsPath<F>) -> Result<FileReader> {
        Ok(FileReader::new(&self.0, self.block_on(self.as_async().open_snapshot(path.path_bytes()))?))
    }

    /// Begins new content for a file, which appears at its commit. Use it for checkpoints.
    pub fn upload<F>(&self, path: impl AsPath<F>) -> Result<Upload> {
        self.upload_with(path, UploadOptions::default())
    }

    /// As [`Client::upload`], with options: to append, to refuse an existing file, or to make directories.
    pub fn upload_with<F>(&self, path: impl AsPath<F>, options: UploadOptions) -> Result<Upload> {
        Ok(Upload::new(&self.0, self.block_on(self.as_async().upload(path.path_bytes(), options))?))
    }

    /// Creates or truncates a file, for a writer that seeks. A new file exists from now on, and is empty until it is closed.
    pub fn create<F>(&self, path: impl AsPath<F>) -> Result<FileWriter> {
        self.open_writer(path, OpenOptions::new().create(true).truncate(true))
    }

    /// As [`Client::create`], with other options.
    pub fn open_writer<F>(&self, path: impl AsPath<F>, options: OpenOptions) -> Result<FileWriter> {
        Ok(FileWriter::new(&self.0, self.block_on(options.write(true).open(self.as_async(), path.path_bytes()))?))
    }

    /// Begins the next content of a directory, which need not exist.
    pub fn stage_directory<F>(&self, target: impl AsPath<F>) -> Result<StagedDirectory> {
        let staged = self.block_on(self.as_async().stage_directory(target.path_bytes()))?;
        Ok(StagedDirectory { staged, host: self.0.clone() })
    }

    /// The attributes of a path. Symbolic links are followed.
    pub fn stat<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        self.block_on(self.as_async().stat(path.path_bytes()))
    }

    /// The entries of a directory, sorted by name.
    pub fn read_dir<F>(&self, path: impl AsPath<F>) -> Iter<DirEntry> {
        Iter(self.0.hosted(self.as_async().read_dir(path)))
    }

    /// All entries below a directory, also those of snapshots.
    pub fn walk<F>(&self, path: impl AsPath<F>) -> Iter<WalkEntry> {
        Iter(self.0.hosted(self.as_async().walk(path)))
    }

    /// The paths that match a pattern, sorted.
    pub fn glob<F>(&self, pattern: impl AsPath<F>) -> Result<Vec<RemotePath>> {
        self.block_on(self.as_async().glob(pattern.path_bytes()))
    }

    /// Creates a directory and its missing parents.
    pub fn mkdir_all<F>(&self, path: impl AsPath<F>) -> Result<Attr> {
        self.block_on(self.as_async().mkdir_all(path.path_bytes()))
    }

    /// Renames an entry and replaces an existing target.
    pub fn rename<F, G>(&self, from: impl AsPath<F>, to: impl AsPath<G>) -> Result<()> {
        self.block_on(self.as_async().rename(from.path_bytes(), to.path_bytes()))
    }

    /// Removes an entry that is not a directory.
    pub fn unlink<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.block_on(self.as_async().unlink(path.path_bytes()))
    }

    /// Removes a path and everything below it. Returns the number of removed names.
    pub fn remove_all<F>(&self, path: impl AsPath<F>) -> Result<u64> {
        self.block_on(self.as_async().remove_all(path.path_bytes()))
    }

    /// Makes queued changes durable, and fails if a dropped writer has discarded bytes.
    pub fn sync(&self) -> Result<()> {
        self.block_on(self.as_async().sync())
    }

    /// [Ends the work](crate::Client::shutdown) of all clones. Unlike a drop, it returns an error for writes that are not stored.
    pub fn shutdown(self) -> Result<()> {
        self.block_on(self.as_async().clone().shutdown())
    }
}
