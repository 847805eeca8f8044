//! Finds the one spelling of a path, by which paths can be compared.

use crate::client::Client;
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::remote_path::RemotePath;
use futures::future::BoxFuture;
use torchfs_protocol::meta::FileKind;
use torchfs_protocol::settings::LINKS_FOLLOWED_MAX;

impl Client {
    /// A path without symbolic links, `.` and `..`, as the list of snapshots has them. It need not exist.
    #[doc(hidden)]
    pub fn real_path<'a>(&'a self, path: &'a RemotePath) -> BoxFuture<'a, Result<RemotePath>> {
        self.home().boxed(async move {
            let reversed = |path: &[u8]| path.rsplit(|&byte| byte == b'/').map(<[u8]>::to_vec).collect::<Vec<_>>();
            let (mut real, mut names, mut links) = (RemotePath::new(b"/"), reversed(path.bytes()), 0);
            while let Some(name) = names.pop() {
                let next = match &name[..] {
                    b"" | b"." => continue,
                    b".." => real.parent(),
                    name => real.join(name),
                };
                let found = self.lstat(next.bytes()).await.if_found()?;
                let Some(link) = found.filter(|attr| attr.kind == FileKind::Symlink) else {
                    real = next;
                    continue;
                };
                links += 1;
                if links > LINKS_FOLLOWED_MAX {
                    return Err(Error::new(ErrorKind::InvalidInput, format!("{path}: too many symbolic links")));
                }
                let target = self.namespace().read_link(link.ino).await?;
                if target.starts_with(b"/") {
                    real = RemotePath::new(b"/");
                }
                names.extend(reversed(&target));
            }
            Ok(real)
        })
    }
}
