//! An open file is read only while the client's token permits it. Its extents and cached bytes outlast a token.

use super::File;
use crate::error::{IfFound, Result};

impl File {
    /// Asks metadata for the file again if the client has another token than at the open or the last check.
    /// Fails with `PermissionDenied` if the file is not in the new scope.
    #[doc(hidden)]
    pub async fn check_access(&self) -> Result<()> {
        let token = self.client.namespace().token();
        if *self.reader.token.lock() != token {
            // A file that was deleted is in no scope, and stays readable as in POSIX.
            Box::pin(self.client.namespace().attr(self.ino())).await.if_found()?;
            *self.reader.token.lock() = token;
        }
        Ok(())
    }
}
