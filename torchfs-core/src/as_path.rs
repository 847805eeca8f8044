//! [`AsPath`]: the types that calls accept as a path in TorchFS.

use std::borrow::Cow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// A path in TorchFS: a string, bytes, a `RemotePath`, a [`Path`] or a [`PathBuf`].
///
/// The compiler infers `Form`. It only keeps the implementations for `AsRef<[u8]>` and for `Path` from overlapping.
pub trait AsPath<Form> {
    /// The bytes of the path.
    fn path_bytes(&self) -> &[u8];
}

impl<T: AsRef<[u8]> + ?Sized> AsPath<Vec<u8>> for T {
    fn path_bytes(&self) -> &[u8] {
        self.as_ref()
    }
}

macro_rules! std_paths {
    ($($path:ty),*) => {$(
        impl AsPath<PathBuf> for $path {
            fn path_bytes(&self) -> &[u8] {
                self.as_os_str().as_bytes()
            }
        }
    )*};
}

std_paths!(Path, &Path, &&Path, PathBuf, &PathBuf, Cow<'_, Path>, &Cow<'_, Path>);
