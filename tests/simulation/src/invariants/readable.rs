//! Acknowledged data is readable and equal to what was written.

use crate::cluster::Machines;
use crate::model::{ModelContent, describe};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::{Client, ErrorKind, Result};

/// How long a file of a healthy cluster may be unreadable.
const READ_DEADLINE: Duration = Duration::from_secs(60);

/// Reads a file and compares it with what its owner knows.
pub async fn check_files(machines: &Machines, client: &Client, owner: usize, name: &str) -> Result<()> {
    let content = match client.read_file(name).await {
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        content => Some(content?),
    };
    check_content(machines, owner, name, &content);
    Ok(())
}

/// Compares the content that a client has read with what it may be.
pub fn check_content(machines: &Machines, owner: usize, name: &str, content: &ModelContent) {
    let mut model = machines.models[owner].lock();
    let expected = model.describe(name);
    if !model.read(name, content) {
        machines.violation(format!("{name} has {}, expected {expected}", describe(content)));
    }
}

/// Reads every file. All must be readable, because no fault is left.
pub async fn check_all(machines: &Machines, client: &Client) {
    let deadline = Instant::now() + READ_DEADLINE;
    for owner in 0..machines.models.len() {
        let names = machines.models[owner].lock().names();
        for name in names {
            while let Err(error) = check_files(machines, client, owner, &name).await {
                if Instant::now() > deadline {
                    machines.violation(format!("{name} cannot be read: {error}"));
                    break;
                }
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}
