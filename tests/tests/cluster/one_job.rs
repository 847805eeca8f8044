//! The same job in Rust and in Python gets the same samples. The scenario `job_traffic` compares their bytes.
//!
//! Each rank is a process. After each batch it reports to the test and waits for the others, as in an all-reduce.

#![expect(clippy::disallowed_methods, reason = "an outage takes a fixed time, and the test has no runtime")]

use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use torchfs_core::Client;
use torchfs_core::data::{Batch, Sampler, SamplerState, Source, TokenLayout};
use torchfs_tests::{Cluster, run, wait_until};

const TESTS: &str = env!("CARGO_MANIFEST_DIR");
const TEST_NAME: &str = "one_job::rust_and_python_get_the_same_samples";
const STORES: usize = 3;

/// Longer than a client without the settings of a job waits.
const OUTAGE: Duration = Duration::from_secs(20);
/// It is in the second epoch of four ranks.
const RESUME_STEP: usize = 20;
const STEP_DEADLINE: Duration = Duration::from_secs(180);

/// The training has 12 MiB, and the validation 3.
const PLAIN: Job = Job { form: SampleForm::Files, ranks: 1, cache_mib: 6, validates: false, window: None, event: None };

const JOBS: [Job; 5] = [
    Job { validates: true, event: Some(JobEvent::Outage), ..PLAIN },
    Job { ranks: 4, cache_mib: 32, validates: true, event: Some(JobEvent::Resume { ranks: 3 }), ..PLAIN },
    Job { form: SampleForm::Members, ranks: 4, cache_mib: 32, ..PLAIN },
    Job { form: SampleForm::Rows, validates: true, ..PLAIN },
    Job {
        form: SampleForm::Tokens,
        ranks: 4,
        cache_mib: 32,
        window: Some(2 << 20),
        event: Some(JobEvent::Resume { ranks: 3 }),
        ..PLAIN
    },
];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Job {
    form: SampleForm,
    ranks: usize,
    cache_mib: u64,
    validates: bool,
    window: Option<u64>,
    event: Option<JobEvent>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum SampleForm {
    Files,
    Members,
    Tokens,
    Rows,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum JobEvent {
    /// All storage nodes restart after the first batch.
    Outage,
    Resume {
        ranks: usize,
    },
}

#[derive(Clone, Copy)]
enum JobLanguage {
    Rust,
    Python,
}

/// What the ranks get in `JOB_LAUNCH`.
#[derive(Serialize, Deserialize)]
struct JobLaunch {
    job: Job,
    ranks: usize,
    epochs: u64,
    batch_size: usize,
    socket: PathBuf,
    state: Option<Value>,
}

#[derive(Serialize, Deserialize)]
struct StepReport {
    rank: usize,
    samples: Vec<String>,
    state: Value,
}

#[test]
#[ignore = "long tier"]
fn rust_and_python_get_the_same_samples() {
    if let (Ok(launch), Ok(rank)) = (std::env::var("JOB_LAUNCH"), std::env::var("JOB_RANK")) {
        return run_rank(serde_json::from_str(&launch).unwrap(), rank.parse().unwrap()).unwrap();
    }
    let mut rig = JobRig::start();
    for job in JOBS {
        let in_rust = rig.run_job(job, JobLanguage::Rust);
        let in_python = rig.run_job(job, JobLanguage::Python);
        assert!(in_rust.concat().len() > 4000 && in_rust == in_python, "{job:?}");
    }
}

fn run_rank(launch: JobLaunch, rank: usize) -> Result<(), Box<dyn std::error::Error>> {
    let JobLaunch { job, ranks, epochs, batch_size, socket, state } = launch;
    let mut lines = BufReader::new(UnixStream::connect(socket)?);
    let mut report = |batch: Batch, state: &Option<SamplerState>| -> std::io::Result<bool> {
        let mark = |content: &[u8]| {
            format!("{} {} {}", content[..8].escape_ascii(), content.len(), content[content.len() - 8..].escape_ascii())
        };
        let samples = batch.iter().map(|sample| mark(sample.bytes())).collect();
        let report = StepReport { rank, samples, state: serde_json::to_value(state)? };
        writeln!(lines.get_mut(), "{}", serde_json::to_string(&report)?)?;
        Ok(lines.read_line(&mut String::new())? > 0)
    };

    let client = Client::builder().default_cache().connect_sync()?;
    let dataset = |split| {
        client.dataset(match job.form {
            SampleForm::Files => Source::files(format!("/data@v1/{split}/files")),
            SampleForm::Members => Source::tar_members(format!("/data@v1/{split}/members.tar")),
            SampleForm::Tokens => {
                Source::tokens(format!("/data@v1/{split}/array.npy"), TokenLayout::new(4097).stride(4096))
            }
            SampleForm::Rows => Source::npy_rows(format!("/data@v1/{split}/array.npy")),
        })
    };
    let train = dataset("train")?;
    let val = job.validates.then(|| dataset("val")).transpose()?;
    // With weights, Python computes its shuffle for a dataset of any size.
    let mut sampler = Sampler::shuffled(&train, 7).weights([1])?.rank(rank, ranks)?;
    if let Some(bytes) = job.window {
        sampler = sampler.window(bytes)?;
    }
    if let Some(state) = state {
        sampler.resume(serde_json::from_value(state)?)?;
    }

    let mut state = None;
    'job: for epoch in sampler.epoch()..epochs {
        sampler.set_epoch(epoch);
        for batch in train.batches(&sampler, batch_size) {
            let batch = batch?;
            state = Some(batch.state());
            if !report(batch, &state)? {
                break 'job;
            }
        }
        let Some(val) = &val else { continue };
        for batch in val.batches(&Sampler::sequential(val).rank(rank, ranks)?, batch_size) {
            report(batch?, &state)?;
        }
    }
    Ok(client.shutdown()?)
}

struct JobRig {
    cluster: Cluster,
    python: String,
}

impl JobRig {
    fn start() -> JobRig {
        let python = run(&mut Command::new(format!("{TESTS}/../torchfs-py/environment"))).ok().trim().to_owned();
        let rig = JobRig { cluster: Cluster::start_small(), python };
        let data = rig.cluster.dir().join("data");
        run(rig.python().arg(&data)).ok();
        run(rig.cluster.command(["put", "-r"]).arg(data).arg("/data")).ok();
        rig.cluster.torchfs(["snapshot", "/data", "v1", "--index"]).ok();
        rig
    }

    fn python(&self) -> Command {
        let mut python = Command::new(&self.python);
        python
            .arg("-B")
            .arg(format!("{TESTS}/tests/cluster/one_job.py"))
            .env("PYTHONPATH", format!("{TESTS}/../torchfs-py/src"));
        python
    }

    /// Returns all batches.
    fn run_job(&mut self, job: Job, language: JobLanguage) -> Vec<Vec<String>> {
        let directory = tempfile::tempdir().expect("creates");
        let socket = directory.path().join("steps");
        let mut launch = JobLaunch { job, ranks: job.ranks, epochs: 3, batch_size: 32, socket, state: None };
        let mut reports = self.launch(&launch, language, directory.path());
        if let Some(JobEvent::Resume { ranks }) = job.event {
            launch.job.event = None;
            launch.ranks = ranks;
            launch.state = reports.last().map(|report| report.state.clone());
            reports.extend(self.launch(&launch, language, directory.path()));
        }
        if matches!(language, JobLanguage::Python) {
            run(&mut self.agent_stop(job, directory.path())).ok();
        }
        reports.into_iter().map(|report| report.samples).collect()
    }

    /// The ranks have the environment of this command.
    fn agent_stop(&self, job: Job, directory: &Path) -> Command {
        let mut command = self.cluster.command(["agent", "stop"]);
        command.env("TORCHFS_BIN", torchfs_tests::binary()).env("TORCHFS_AGENT_DIR", directory.join("agent"));
        command
            .env("TORCHFS_CACHE_DIR", directory.join("cache"))
            .env("TORCHFS_CACHE_SIZE", format!("{}M", job.cache_mib));
        command
    }

    fn launch(&mut self, launch: &JobLaunch, language: JobLanguage, directory: &Path) -> Vec<StepReport> {
        let rust_rank = |rank: usize| {
            let mut command = Command::new(std::env::current_exe().expect("a test knows its own path"));
            command.args(["--ignored", "--exact", "--nocapture", TEST_NAME]).env("JOB_RANK", rank.to_string());
            command
        };
        let commands = match language {
            JobLanguage::Rust => (0..launch.ranks).map(rust_rank).collect(),
            JobLanguage::Python => vec![self.python()],
        };
        let listener = UnixListener::bind(&launch.socket).expect("binds");
        listener.set_nonblocking(true).expect("sets");
        let model = self.agent_stop(launch.job, directory);
        std::thread::scope(|scope| {
            for mut command in commands {
                command.envs(model.get_envs().filter_map(|(name, value)| Some((name, value?))));
                command.env("JOB_LAUNCH", serde_json::to_string(launch).expect("encodes"));
                scope.spawn(move || run(&mut command).ok());
            }
            let mut ranks = Vec::new();
            wait_until("all ranks have started", || {
                ranks.extend(listener.incoming().map_while(Result::ok).map(BufReader::new));
                ranks.len() == launch.ranks
            });
            std::fs::remove_file(&launch.socket).expect("removes");
            self.follow(ranks, launch.job.event)
        })
    }

    /// Ranks end when their connections close.
    fn follow(&mut self, mut ranks: Vec<BufReader<UnixStream>>, event: Option<JobEvent>) -> Vec<StepReport> {
        let mut reports = Vec::new();
        if matches!(event, Some(JobEvent::Outage)) {
            reports.extend(ranks.iter_mut().filter_map(next_report));
            (0..STORES).for_each(|number| self.cluster.kill_store(number));
            release(&mut ranks);
            std::thread::scope(|scope| {
                let steps = scope.spawn(|| take_steps(ranks, usize::MAX));
                std::thread::sleep(OUTAGE);
                assert!(!steps.is_finished(), "the job has not waited for the nodes");
                (0..STORES).for_each(|number| self.cluster.start_store(number));
                reports.extend(steps.join().expect("the ranks report"));
            });
            self.cluster.wait_until_up();
            return reports;
        }
        take_steps(ranks, if event.is_some() { RESUME_STEP } else { usize::MAX })
    }
}

fn take_steps(mut ranks: Vec<BufReader<UnixStream>>, steps_max: usize) -> Vec<StepReport> {
    let mut reports = Vec::new();
    for step in 1..=steps_max {
        let mut of_step = Vec::from_iter(ranks.iter_mut().filter_map(next_report));
        let has_ended = of_step.len() < ranks.len() || step == steps_max;
        of_step.sort_by_key(|report| report.rank);
        reports.extend(of_step);
        if has_ended {
            break;
        }
        release(&mut ranks);
    }
    reports
}

fn next_report(rank: &mut BufReader<UnixStream>) -> Option<StepReport> {
    rank.get_ref().set_read_timeout(Some(STEP_DEADLINE)).expect("sets");
    rank.lines().next().map(|line| serde_json::from_str(&line.expect("a rank reports")).expect("decodes"))
}

fn release(ranks: &mut [BufReader<UnixStream>]) {
    ranks.iter_mut().for_each(|rank| writeln!(rank.get_mut()).expect("a rank waits"));
}
