//! [`OpenFilesReport`]: the files and stripes that a client uses although no name and no commit refers to them.

use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId};
use serde::{Deserialize, Serialize};

/// Maximum number of files in one report. A client with more open files sends several reports.
pub const OPEN_FILES_REPORT_MAX: usize = 2048;

/// A client sends this once a minute while it has open files or uncommitted stripes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFilesReport {
    /// Open files. They are not deleted when they lose their last name.
    pub files: Vec<InodeId>,
    /// The oldest uncommitted stripe of the client. Neither this stripe nor later ones are deleted.
    pub oldest_uncommitted: Option<StripeId>,
}

impl OpenFilesReport {
    /// Returns the reports to send; none if there is nothing to report.
    pub fn split(files: &[InodeId], oldest_uncommitted: Option<StripeId>) -> Vec<OpenFilesReport> {
        if files.is_empty() && oldest_uncommitted.is_some() {
            return vec![OpenFilesReport { files: Vec::new(), oldest_uncommitted }];
        }
        let parts = files.chunks(OPEN_FILES_REPORT_MAX);
        parts.map(|files| OpenFilesReport { files: files.to_vec(), oldest_uncommitted }).collect()
    }

    /// Refuses a report that is too large.
    pub fn check(&self) -> Result<()> {
        if self.files.len() > OPEN_FILES_REPORT_MAX {
            let message = format!(
                "{} open files in one report; the maximum is {OPEN_FILES_REPORT_MAX}: send several reports",
                self.files.len()
            );
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        Ok(())
    }
}
