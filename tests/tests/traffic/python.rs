//! [`PythonServer`]: runs `jobs.py`, which imports PyTorch once, and forks for each job.

use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use torchfs_tests::run;

pub struct PythonServer {
    process: Child,
    responses: BufReader<ChildStdout>,
}

impl PythonServer {
    pub fn start() -> Self {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let python = run(&mut Command::new(tests.join("../torchfs-py/environment"))).ok();
        let mut command = Command::new(python.trim());
        command.arg(tests.join("tests/traffic/jobs.py")).env("PYTHONPATH", tests.join("../torchfs-py/src"));
        command.env("OMP_NUM_THREADS", "1").env("HF_HUB_OFFLINE", "1").env("PYTHONDONTWRITEBYTECODE", "1");
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("starts");
        let responses = BufReader::new(process.stdout.take().expect("is piped"));
        PythonServer { process, responses }
    }

    /// Returns when the call is done.
    pub fn call(&mut self, request: &Value) {
        let requests = self.process.stdin.as_mut().expect("is piped");
        requests.write_all(format!("{request}\n").as_bytes()).expect("sends");
        let mut response = String::new();
        self.responses.read_line(&mut response).expect("receives");
        assert_eq!(response, "done\n", "the call {} has failed", request["call"]);
    }
}

impl Drop for PythonServer {
    fn drop(&mut self) {
        // This closes its input first, which ends it and its job.
        self.process.wait().ok();
    }
}
