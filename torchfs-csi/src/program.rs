//! [`TorchfsProgram`]: runs `torchfs` with one directory of credentials. No error repeats the arguments of a command.

use crate::error::Result;
use serde_json::Value;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tonic::{Code, Status};

/// Short enough that an event names the cause before the kubelet gives up on its call, after two minutes.
const DEADLINE: Duration = Duration::from_secs(25);

pub struct TorchfsProgram {
    /// The addresses of the metadata nodes.
    pub meta: String,
    pub credentials: PathBuf,
}

impl TorchfsProgram {
    pub fn command(&self) -> Command {
        let mut command = Command::new("torchfs");
        command.env("TORCHFS_META", &self.meta).env("TORCHFS_CREDENTIALS", &self.credentials);
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the output. An error has the program's message, and a code for its exit code.
    pub async fn run(&self, arguments: &[&str]) -> Result<String> {
        self.run_with_input(arguments, "").await
    }

    async fn run_with_input(&self, arguments: &[&str], input: &str) -> Result<String> {
        let run = async {
            let mut command = self.command();
            command.arg("--quiet").args(arguments).stdin(Stdio::piped());
            let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
            if let Some(mut stdin) = child.stdin.take() {
                // A program that has not read it fails with a message of its own.
                stdin.write_all(input.as_bytes()).await.ok();
            }
            child.wait_with_output().await
        };
        let Ok(output) = tokio::time::timeout(DEADLINE, run).await else {
            let message = format!("the cluster at {} has not responded within {} s", self.meta, DEADLINE.as_secs());
            return Err(Status::deadline_exceeded(message));
        };
        let output = output.map_err(|error| Status::internal(format!("cannot run torchfs: {error}")))?;
        let code = match output.status.code() {
            Some(0) => return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
            Some(2) => Code::InvalidArgument,
            Some(3) => Code::NotFound,
            Some(5) => Code::PermissionDenied,
            Some(6) => Code::Unavailable,
            _ => Code::Internal,
        };
        // The hints are for somebody at a terminal.
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_cause = |line: &&str| !line.is_empty() && !line.starts_with("hint:") && !line.contains("'--help'");
        let cause: Vec<&str> = stderr.lines().map(str::trim).filter(is_cause).take(5).collect();
        let message = if cause.is_empty() { format!("torchfs ended with {}", output.status) } else { cause.join("; ") };
        Err(Status::new(code, message))
    }

    /// Runs a command with `--json`.
    pub async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.run(&[arguments, &["--json"]].concat()).await?;
        serde_json::from_str(&output).map_err(|error| Status::internal(format!("torchfs printed no JSON: {error}")))
    }

    /// Exchanges a token for credentials. Other processes of the node would see it in an argument.
    pub async fn connect(&self, token: &str) -> Result<()> {
        self.run_with_input(&["connect", "-"], &with_addresses(token.trim(), &self.meta)?).await.map(drop)
    }

    pub async fn has_read_only_access(&self) -> Result<bool> {
        Ok(self.json(&["connect", "--list"]).await?[0]["role"] == "read-only client")
    }
}

/// Replaces the addresses in a token, so that its author cannot make the driver connect elsewhere.
fn with_addresses(token: &str, meta: &str) -> Result<String> {
    match token.split_once('@') {
        // Upper case is a checksum that covers the addresses.
        Some((secret, _)) if !secret.contains(['\0', '\n']) => Ok(format!("{}@{meta}", secret.to_ascii_lowercase())),
        _ => Err(Status::invalid_argument("this is not a complete token, like `torchfs token create` prints")),
    }
}

/// An absolute path as an argument that always means a path in the cluster.
pub fn cluster_path(path: &str) -> String {
    format!("torchfs://{path}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_leads_only_to_the_cluster_of_the_driver() {
        assert_eq!(with_addresses("1a-Bc@other:1@third:1", "ours:7100").unwrap(), "1a-bc@ours:7100");
        assert!(with_addresses("other:7100", "ours:7100").is_err());
    }
}
