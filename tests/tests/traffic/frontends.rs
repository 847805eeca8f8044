//! [`RunningFrontend`]: the client, agent or mount of a case, and [`Program`]: the job that reads through it.

use crate::case::{Event, JobKind, TrafficCase, Way};
use crate::job::Prefetching;
use crate::library::RustProgram;
use crate::python::PythonServer;
use crate::site::Site;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;
use torchfs_core::cache::{Cache, EpochRow};
use torchfs_core::traffic::TrafficStats;
use torchfs_core::{MemoryBudget, sync};
use torchfs_tests::{Mount, run};

/// It gives a prefetch depth far below the size of the datasets.
const MEMORY_BYTES: u64 = MemoryBudget::BYTES_MIN;

pub struct RunningFrontend<'a> {
    site: &'a Site,
    case: &'a TrafficCase,
    /// It has the cache, and outlasts a restart.
    directory: &'a Path,
    server: FrontendServer,
}

enum FrontendServer {
    Client(sync::Client),
    Agent,
    Mount(Mount),
}

pub enum Program<'a> {
    Rust(RustProgram<'a>),
    /// The job of the [`PythonServer`].
    Python,
}

impl<'a> RunningFrontend<'a> {
    pub fn start(site: &'a Site, case: &'a TrafficCase, directory: &'a Path) -> Self {
        let cache_bytes = case.cache_bytes();
        let flags = [format!("--cache-size={cache_bytes}"), format!("--memory={MEMORY_BYTES}")];
        let server = match case.way {
            Way::Url => {
                run(command(site, directory, &["agent", "start"]).args(flags)).ok();
                FrontendServer::Agent
            }
            Way::Mount | Way::ReadOnlyMount => {
                let mode = if case.way == Way::Mount { "-orw" } else { "-oro" };
                let point = directory.join("mount").display().to_string();
                FrontendServer::Mount(Mount::start_with(&site.cluster, &point, &[&flags[0], &flags[1], mode]))
            }
            Way::BucketMount => FrontendServer::Mount(site.bucket.mount(&directory.join("mount"), &flags)),
            Way::RustWithFiles | Way::RustWithPages => {
                let mut builder =
                    site.cluster.client_builder().memory(MemoryBudget::new(MEMORY_BYTES).expect("is enough"));
                if cache_bytes > 0 {
                    let cache = Cache::builder(directory.join("cache")).max_bytes(cache_bytes);
                    builder = builder.cache(if case.way == Way::RustWithPages { cache.shared() } else { cache });
                }
                FrontendServer::Client(builder.connect_sync().expect("connects"))
            }
        };
        RunningFrontend { site, case, directory, server }
    }

    /// Records the earlier program of a job on a mount, with another cache. Other jobs need no table.
    pub fn record_reads(site: &Site, python: &mut PythonServer, case: &TrafficCase, directory: &Path) {
        if case.training.kind == JobKind::ChangedProgram && case.way.is_mount() {
            let point = directory.join("recording");
            let mount = match case.way {
                Way::BucketMount => site.bucket.mount(&point, &[]),
                _ => Mount::start(&site.cluster, &point.display().to_string()),
            };
            let table = directory.join("reads");
            python.call(&json!({ "call": "record", "root": mount.path(), "split": case.training, "table": table }));
            mount.unmount();
        }
    }

    pub fn begin_job(&self, python: &mut PythonServer, prefetching: Prefetching) -> Program<'a> {
        if let FrontendServer::Client(client) = &self.server {
            return Program::Rust(RustProgram::new(client.clone(), self.case, prefetching));
        }
        let command = command(self.site, self.directory, &[]);
        let variables = command.get_envs().filter_map(|(name, value)| Some((name.to_str()?, value?.to_str()?)));
        let mut variables: BTreeMap<&str, &str> = variables.collect();
        variables.insert("TORCHFS_BIN", command.get_program().to_str().expect("is UTF-8"));
        python.call(&json!({
            "call": "begin",
            "environment": variables,
            "root": self.root(),
            "table": self.directory.join("reads"),
            "is_announced": prefetching == Prefetching::Announced,
            "splits": self.case.splits().collect::<Vec<_>>(),
            "is_concurrent": self.case.has(Event::SecondJob),
            "keeps_pages": self.case.has(Event::AmpleMemory),
            "renews_loaders": self.case.has(Event::NewLoaders),
            "workers": self.case.workers,
            "is_predictable": self.case.is_predictable,
        }));
        Program::Python
    }

    fn root(&self) -> String {
        match &self.server {
            FrontendServer::Mount(mount) => mount.path().display().to_string(),
            _ => "torchfs://".to_owned(),
        }
    }

    fn stats(&self, flag: &str) -> String {
        run(&mut command(self.site, self.directory, &["stats", flag, &self.root()])).ok()
    }

    pub fn statistics(&self) -> (TrafficStats, Vec<EpochRow>) {
        if let FrontendServer::Client(client) = &self.server {
            return (client.as_async().traffic(), client.as_async().epoch_rows().unwrap_or_default());
        }
        let mut report: Value = serde_json::from_str(&self.stats("--json")).expect("is JSON");
        let traffic = serde_json::from_value(report["traffic"].take()).expect("has traffic");
        (traffic, serde_json::from_value(report["epochs"].take()).expect("has epochs"))
    }

    pub fn verdict(&self) -> Option<String> {
        let printed = (!matches!(self.server, FrontendServer::Client(_))).then(|| self.stats("--epochs"))?;
        Some(printed.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    pub fn stop(self) {
        match self.server {
            FrontendServer::Client(client) => client.shutdown().expect("shuts down"),
            FrontendServer::Agent => drop(run(&mut command(self.site, self.directory, &["agent", "stop"])).ok()),
            FrontendServer::Mount(mount) => mount.unmount(),
        }
    }
}

fn command(site: &Site, directory: &Path, arguments: &[&str]) -> Command {
    let mut command = site.cluster.command(arguments);
    command.env("TORCHFS_AGENT_DIR", directory).env("TORCHFS_CACHE_DIR", directory);
    command
}

impl Program<'_> {
    pub fn load_model(&mut self, python: &mut PythonServer, path: &str) {
        match self {
            Program::Rust(program) => program.load_model(path),
            Program::Python => python.call(&json!({ "call": "load_model", "path": path })),
        }
    }

    pub fn run_epoch(&mut self, python: &mut PythonServer, epoch: u64) {
        match self {
            Program::Rust(program) => program.run_epoch(epoch),
            Program::Python => python.call(&json!({ "call": "run_epoch", "epoch": epoch })),
        }
    }

    pub fn end(self, python: &mut PythonServer) {
        if matches!(self, Program::Python) {
            python.call(&json!({ "call": "end" }));
        }
    }
}
