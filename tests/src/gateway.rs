//! [`GatewayProcess`]: `torchfs s3` as a process, with curl as its client.

use crate::cluster::{Cluster, run};
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// A running `torchfs s3`, which is killed when this is dropped.
#[derive(Debug)]
pub struct GatewayProcess {
    /// The process.
    pub process: Child,
    /// What a shell has after it has run the printed lines.
    pub variables: Vec<(String, String)>,
}

impl GatewayProcess {
    /// Starts a `torchfs s3` command on a free port, with the keys of the cluster.
    pub fn start(cluster: &Cluster, command: &mut Command) -> Self {
        let command = command.arg("--keys").arg(cluster.dir().join("s3 keys")).args(["--listen", "127.0.0.1:0"]);
        let mut process = command.arg("--quiet").stdout(Stdio::piped()).spawn().expect("starts");
        let lines = BufReader::new(process.stdout.take().expect("is piped")).lines().take(5);
        let script = lines.map(|line| line.expect("reads") + "\n").collect::<String>() + "env | grep ^AWS_";
        let mut gateway = GatewayProcess { process, variables: Vec::new() };
        let set = run(Command::new("sh").args(["-c", &script]).env_clear().env("PATH", "/usr/bin:/bin")).ok();
        let pairs = set.lines().filter_map(|line| line.split_once('='));
        gateway.variables = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        assert!(!script.contains(gateway.variable("AWS_SECRET_ACCESS_KEY")), "{script}");
        gateway
    }

    /// The value of one of the variables.
    pub fn variable(&self, name: &str) -> &str {
        &self.variables.iter().find(|(it, _)| it == name).expect("is set").1
    }

    /// A signed request, which prints the body and the status.
    pub fn curl(&self, method: &str, path: &str) -> Command {
        let mut curl = Command::new("curl");
        let user = format!("{}:{}", self.variable("AWS_ACCESS_KEY_ID"), self.variable("AWS_SECRET_ACCESS_KEY"));
        curl.args(["-q", "--silent", "--noproxy", "*", "--write-out", "%{http_code}", "--request", method]);
        curl.args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &user]);
        curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]);
        curl.arg(format!("{}{path}", self.variable("AWS_ENDPOINT_URL")));
        curl
    }

    /// The body, followed by the status.
    pub fn get(&self, path: &str) -> String {
        run(&mut self.curl("GET", path)).ok()
    }

    /// As [`GatewayProcess::get`].
    pub fn put(&self, path: &str, content: &str) -> String {
        run(self.curl("PUT", path).args(["--data-binary", content])).ok()
    }

    /// Runs a command for which this is the endpoint of `s3://`.
    pub fn torchfs(&self, cluster: &Cluster, args: &[&str]) -> String {
        let mut command = cluster.command(args);
        command.envs(self.variables.clone()).env("AWS_EC2_METADATA_DISABLED", "true").env("HOME", cluster.dir());
        run(command.env("AWS_ENDPOINT_URL_S3", self.variable("AWS_ENDPOINT_URL")).env_remove("AWS_PROFILE")).ok()
    }
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
