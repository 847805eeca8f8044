//! [`RegisterClient`]: writes, reads and deletes the files that all clients share, and records each operation.

use super::history::{ContentId, RegisterAction, RegisterOperation, RegisterResult, WriteMethod};
use super::register_content::{decode, encode};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use torchfs_core::{Client, Error, ErrorKind, OpenOptions, Result};

/// The directory of the shared files.
const DIRECTORY: &str = "/registers";

/// Number of shared files: few, so that clients often use the same one.
pub const FILES: usize = 12;

/// Lengths of contents. Most files are small.
const LENGTHS: [usize; 8] = [20, 3_000, 3_000, 30_000, 30_000, 70_000, 200_000, 1_500_000];

/// Every operation has deadlines of its own, which are shorter.
const OPERATION_DEADLINE: Duration = Duration::from_secs(120);

/// Time between two operations.
const PAUSE_MS: std::ops::Range<u64> = 0..40;

/// A client that does one operation at a time.
#[derive(Debug)]
pub struct RegisterClient {
    client: Client,
    number: u32,
    rng: StdRng,
    began: Instant,
    contents: u32,
    operations: Vec<RegisterOperation>,
}

impl RegisterClient {
    /// Creates the client with this number. The times of operations count from `began`.
    pub fn new(client: Client, number: u32, seed: u64, began: Instant) -> Self {
        let rng = StdRng::seed_from_u64(seed.wrapping_add(number.into()));
        RegisterClient { client, number, rng, began, contents: 0, operations: Vec::new() }
    }

    /// Creates all files.
    ///
    /// # Panics
    /// If the directory cannot be created.
    pub async fn create_files(mut self) -> Vec<RegisterOperation> {
        self.client.mkdir(DIRECTORY).await.expect("the cluster works");
        for file in 0..FILES {
            let content = self.next_content();
            self.execute(file, RegisterAction::Write(content, WriteMethod::Whole)).await;
        }
        self.operations
    }

    /// Reads all files.
    pub async fn read_files(mut self) -> Vec<RegisterOperation> {
        for file in 0..FILES {
            self.execute(file, RegisterAction::Read).await;
        }
        self.operations
    }

    /// Does random operations until `stop`.
    pub async fn run(mut self, stop: &AtomicBool) -> Vec<RegisterOperation> {
        while !stop.load(Ordering::Relaxed) {
            let file = self.rng.random_range(0..FILES);
            let action = match self.rng.random_range(0..20) {
                0 => RegisterAction::Delete,
                1..5 => RegisterAction::Write(self.next_content(), WriteMethod::Whole),
                5..7 => RegisterAction::Write(self.next_content(), WriteMethod::InPlace),
                7..9 => RegisterAction::Write(self.next_content(), WriteMethod::Rename),
                _ => RegisterAction::Read,
            };
            self.execute(file, action).await;
            sleep(Duration::from_millis(self.rng.random_range(PAUSE_MS))).await;
        }
        self.operations
    }

    fn next_content(&mut self) -> ContentId {
        self.contents += 1;
        ContentId { client: self.number, number: self.contents }
    }

    async fn execute(&mut self, file: usize, action: RegisterAction) {
        let path = format!("{DIRECTORY}/{file}");
        let len = *LENGTHS.choose(&mut self.rng).expect("there are some");
        let start = self.began.elapsed();
        let attempt = async {
            match action {
                RegisterAction::Write(content, method) => {
                    let written = write(&self.client, &path, encode(content, len), method).await;
                    written.map(|()| RegisterResult::Done)
                }
                RegisterAction::Delete => self.client.unlink(&path).await.map(|()| RegisterResult::Done),
                RegisterAction::Read => self.client.read_file(&path).await.map(|bytes| match decode(&bytes) {
                    Ok(content) => RegisterResult::Found(content),
                    Err(difference) => RegisterResult::Wrong(difference),
                }),
            }
        };
        let result = match timeout(OPERATION_DEADLINE, Box::pin(attempt)).await {
            Ok(done) => done.unwrap_or_else(|error| failure(action, &error)),
            Err(_) => RegisterResult::Wrong(format!("no answer within {} s", OPERATION_DEADLINE.as_secs())),
        };
        let end = self.began.elapsed();
        self.operations.push(RegisterOperation { client: self.number, file, start, end, action, result });
    }
}

async fn write(client: &Client, path: &str, bytes: Vec<u8>, method: WriteMethod) -> Result<()> {
    match method {
        WriteMethod::Whole => client.write_file(path, bytes).await.map(drop),
        WriteMethod::InPlace => {
            let file = OpenOptions::new().write(true).truncate(true).open(client, path).await?;
            file.write_at(0, bytes.into()).await?;
            file.close().await.map(drop)
        }
        WriteMethod::Rename => {
            // The header of the content makes the name unique.
            let name: String = bytes.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
            let new = format!("{DIRECTORY}/new-{name}");
            client.write_file(&new, bytes).await?;
            client.rename(&new, path).await
        }
    }
}

/// Tells an outage from an answer that the cluster must not give.
fn failure(action: RegisterAction, error: &Error) -> RegisterResult {
    let may_be_missing = !matches!(action, RegisterAction::Write(_, WriteMethod::Whole | WriteMethod::Rename));
    match error.kind() {
        ErrorKind::NotFound if may_be_missing => RegisterResult::NotFound,
        ErrorKind::Unavailable | ErrorKind::Timeout => RegisterResult::Failed(error.to_string()),
        kind => RegisterResult::Wrong(format!("{kind:?}: {error}")),
    }
}
