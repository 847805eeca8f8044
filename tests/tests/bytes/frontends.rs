//! [`RunningFrontend`]: a new client, agent, mount or gateway with the settings of a case.

use crate::case::{CacheState, Condition, Frontend, ReaderState};
use crate::files::MOUNTED_URL;
use crate::library;
use crate::request::{PathRange, ReadRequest, ReadResults};
use crate::site::{GROUP, Site};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use tempfile::TempDir;
use torchfs_core::cache::Cache;
use torchfs_core::{CacheGroupOptions, MemoryBudget, sync};
use torchfs_tests::{CommandOutput, GatewayProcess, Mount, run, run_with_input};

/// The least that a client accepts.
const SMALL_MEMORY_BYTES: u64 = 256 << 20;

const TESTS: &str = env!("CARGO_MANIFEST_DIR");

/// The Python that has fsspec.
static PYTHON: LazyLock<String> =
    LazyLock::new(|| run(&mut Command::new(Path::new(TESTS).join("../torchfs-py/environment"))).ok().trim().to_owned());

pub struct RunningFrontend<'a> {
    site: &'a Site,
    server: FrontendServer,
    has_cache: bool,
    directory: TempDir,
}

enum FrontendServer {
    Client(sync::Client),
    Agent,
    Mount(Mount),
    Gateway(GatewayProcess),
    Commands { uses_group: bool },
}

impl<'a> RunningFrontend<'a> {
    pub fn start(site: &'a Site, frontend: Frontend, state: &ReaderState) -> Self {
        // The path of a socket must be short.
        let directory = tempfile::tempdir_in("/tmp").expect("a directory");
        let cache_dir = directory.path().join("cache");
        let cache_bytes: u64 = match state.cache {
            CacheState::Absent => 0,
            CacheState::Partial => 12 << 20,
            CacheState::Cold | CacheState::Full => 256 << 20,
        };
        let has_cache = cache_bytes > 0;
        let uses_group = state.has(Condition::CacheGroup) && frontend != Frontend::BucketMount;
        let mut flags = Vec::new();
        if has_cache || frontend != Frontend::S3 {
            flags.push(format!("--cache-size={cache_bytes}"));
        }
        flags.extend(uses_group.then(|| format!("--cache-group={GROUP}")));
        flags.extend(state.has(Condition::SmallMemory).then(|| format!("--memory={SMALL_MEMORY_BYTES}")));

        let server = match frontend {
            Frontend::Rust => {
                let mut builder =
                    site.cluster.client_builder().origin_access(site.origin.access(site.origin.address()));
                if has_cache {
                    builder = builder.cache(Cache::builder(cache_dir).max_bytes(cache_bytes));
                }
                if uses_group {
                    builder = builder.cache_group(CacheGroupOptions::new(GROUP));
                }
                if state.has(Condition::SmallMemory) {
                    builder = builder.memory(MemoryBudget::new(SMALL_MEMORY_BYTES).expect("is enough"));
                }
                FrontendServer::Client(builder.connect_sync().expect("connects"))
            }
            Frontend::Python => {
                run(agent_command(site, directory.path(), "start").args(flags)).ok();
                FrontendServer::Agent
            }
            Frontend::Mount => {
                let variables: Vec<_> =
                    site.origin_variables().iter().map(|(name, value)| format!("{name}={value}")).collect();
                let wrapper: Vec<&str> = ["env"].into_iter().chain(variables.iter().map(String::as_str)).collect();
                let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
                let point = directory.path().join("mount").display().to_string();
                FrontendServer::Mount(Mount::start_under(&site.cluster, &point, &wrapper, &flags))
            }
            Frontend::BucketMount => {
                let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
                let point = directory.path().join("mount");
                FrontendServer::Mount(Mount::start_url(MOUNTED_URL, &point, &site.origin_variables(), &flags))
            }
            Frontend::S3 => {
                flags.extend(has_cache.then(|| format!("--cache-dir={}", cache_dir.display())));
                FrontendServer::Gateway(GatewayProcess::start(&site.cluster, site.command(["s3", "/"]).args(flags)))
            }
            Frontend::Command => FrontendServer::Commands { uses_group },
        };
        RunningFrontend { site, server, has_cache, directory }
    }

    pub fn read(&self, request: &ReadRequest) -> ReadResults {
        match &self.server {
            FrontendServer::Client(client) => library::read(client, request),
            FrontendServer::Agent => self.read_in_python(request, None),
            FrontendServer::Mount(mount) => {
                if request.is_announced && self.has_cache {
                    let mut schedule = std::fs::File::create(mount.join(".torchfs/schedule"))?;
                    writeln!(schedule, "{}", serde_json::json!({ "name": request.order, "ranges": true }))?;
                    // About half of the orders name exact ranges.
                    let has_ranges = request.reads.iter().map(|read| read.length).sum::<u64>() % 2 == 1;
                    for read in &request.reads {
                        if has_ranges && read.length > 0 {
                            writeln!(schedule, "{}", serde_json::json!([read.path, read.offset, read.length]))?;
                        } else {
                            writeln!(schedule, "{}", &read.path[1..])?;
                        }
                    }
                    schedule.sync_all()?;
                }
                self.read_in_python(request, Some(mount.path()))
            }
            FrontendServer::Gateway(gateway) => {
                request.reads.iter().map(|read| Ok(get_object(gateway, request.reader, read)?)).collect()
            }
            FrontendServer::Commands { uses_group } => self.read_with_command(request, *uses_group),
        }
    }

    pub fn received_bytes(&self) -> u64 {
        let FrontendServer::Client(client) = &self.server else { panic!("only Rust readers are counted") };
        client.as_async().traffic().received_bytes
    }

    fn read_in_python(&self, request: &ReadRequest, mountpoint: Option<&Path>) -> ReadResults {
        let agent = agent_command(self.site, self.directory.path(), "start");
        let mut python = Command::new(&*PYTHON);
        python.envs(agent.get_envs().filter_map(|(name, value)| Some((name, value?))));
        python.env("TORCHFS_BIN", agent.get_program()).env("PYTHONPATH", Path::new(TESTS).join("../torchfs-py/src"));
        python
            .env("PYTHONPYCACHEPREFIX", self.site.cluster.dir().join("bytecode"))
            .env_remove("PYTHONDONTWRITEBYTECODE");
        python.arg(Path::new(TESTS).join("tests/bytes/readers.py")).args(mountpoint);
        let printed = stdout_of(run_with_input(&mut python, &serde_json::to_vec(request)?))?;

        let mut contents = Vec::new();
        let mut rest = &printed[..];
        while let Some((length, after)) = rest.split_first_chunk() {
            let (content, after) = after.split_at(u64::from_le_bytes(*length) as usize);
            contents.push(content.to_vec());
            rest = after;
        }
        Ok(contents)
    }

    fn read_with_command(&self, request: &ReadRequest, uses_group: bool) -> ReadResults {
        let target = self.directory.path().join(&request.order);
        let get = |source: &str| {
            let mut command = self.site.command(["get", "-r", source]);
            stdout_of(run(command.arg(&target).args(uses_group.then(|| format!("--cache-group={GROUP}")))))
        };
        if request.reader == "get -r" {
            get(&request.source)?;
        }
        let mut contents = Vec::new();
        for read in &request.reads {
            contents.push(match request.reader {
                "cat" => stdout_of(run(&mut self.site.command(["cat", &read.path])))?,
                "get -r" => std::fs::read(target.join(Path::new(&read.path).strip_prefix(&request.source)?))?,
                _ => get(&read.path).map(|_| std::fs::read(&target))??,
            });
        }
        Ok(contents)
    }

    /// Ends it in order, so that it leaves its cache group and returns its lease.
    pub fn stop(self) {
        match self.server {
            FrontendServer::Client(client) => client.shutdown().expect("shuts down"),
            FrontendServer::Agent => drop(run(&mut agent_command(self.site, self.directory.path(), "stop")).ok()),
            FrontendServer::Mount(mount) => mount.unmount(),
            FrontendServer::Gateway(gateway) => drop(gateway),
            FrontendServer::Commands { .. } => {}
        }
    }
}

fn agent_command(site: &Site, directory: &Path, action: &str) -> Command {
    let mut command = site.command(["agent", action]);
    command.env("TORCHFS_AGENT_DIR", directory).env("TORCHFS_CACHE_DIR", directory);
    command
}

fn get_object(gateway: &GatewayProcess, reader: &str, read: &PathRange) -> Result<Vec<u8>, String> {
    let mut curl = gateway.curl("GET", &read.path.replace('@', "%40"));
    curl.args(["--fail", "--show-error", "--write-out", ""]);
    if reader == "ranged GET" {
        curl.args(["--range", &format!("{}-{}", read.offset, read.range().end - 1)]);
    }
    stdout_of(run(&mut curl))
}

fn stdout_of(output: CommandOutput) -> Result<Vec<u8>, String> {
    if output.code == Some(0) {
        Ok(output.stdout)
    } else {
        Err(format!("exit code {:?}: {}", output.code, output.stderr))
    }
}
