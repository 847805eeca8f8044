//! Errors are gRPC statuses: the kubelet acts on the code, and users read the message in an event.

use std::fmt::Display;
use std::io;
use std::path::Path;
use tonic::Status;

pub type Result<T> = std::result::Result<T, Status>;

/// Says what failed, and keeps the code.
pub trait StatusContext<T> {
    fn context(self, what: impl Display) -> Result<T>;
}

impl<T> StatusContext<T> for Result<T> {
    fn context(self, what: impl Display) -> Result<T> {
        self.map_err(|error| Status::new(error.code(), format!("{what}: {}", error.message())))
    }
}

/// Names the action and the file in an error of the operating system.
pub trait FileContext<T> {
    fn on(self, action: &str, path: &Path) -> Result<T>;
}

impl<T, E: Into<io::Error>> FileContext<T> for std::result::Result<T, E> {
    fn on(self, action: &str, path: &Path) -> Result<T> {
        self.map_err(|error| Status::internal(format!("cannot {action} {}: {}", path.display(), error.into())))
    }
}

/// Turns the error for a missing file into `None`.
pub fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
