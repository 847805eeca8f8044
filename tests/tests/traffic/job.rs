//! Runs the job of a case once, with a new cache, and counts its traffic.

use crate::case::{Event, TrafficCase};
use crate::datasets::MIB;
use crate::frontends::RunningFrontend;
use crate::python::PythonServer;
use crate::site::Site;
use std::fmt;
use std::time::{Duration, Instant};
use torchfs_core::traffic::TrafficStats;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prefetching {
    Unannounced,
    Announced,
}

#[derive(Debug, Default)]
pub struct JobTraffic {
    /// What the storage nodes have sent during each epoch. The first one includes the start of the job.
    pub epoch_bytes: Vec<u64>,
    /// The statistics of the frontend, over its restarts.
    pub reported: TrafficStats,
    pub unread_bytes: u64,
    pub has_backed_off: bool,
    /// The received bytes by the sum of the epochs, as far as it has epochs.
    pub received_in_epochs: u64,
    /// What `torchfs stats --epochs` has printed at the end, unless the job is in Rust.
    pub verdict: Option<String>,
    time: Duration,
}

impl JobTraffic {
    pub fn sent_bytes(&self) -> u64 {
        self.epoch_bytes.iter().sum()
    }

    fn add_report(&mut self, frontend: &RunningFrontend<'_>) {
        let (traffic, rows) = frontend.statistics();
        self.reported += traffic;
        self.unread_bytes += rows.iter().map(|row| row.unread_bytes).sum::<u64>();
        self.has_backed_off |= rows.iter().any(|row| row.backed_off);
        let of_epochs = rows.iter().filter_map(|row| row.traffic).map(|traffic| traffic.received_bytes);
        self.received_in_epochs += if rows.is_empty() { traffic.received_bytes } else { of_epochs.sum() };
    }
}

impl fmt::Display for JobTraffic {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mebibytes = |bytes: &u64| *bytes as f64 / MIB as f64;
        let sent: Vec<f64> = self.epoch_bytes.iter().map(mebibytes).collect();
        let TrafficStats { received_bytes, used_bytes, spare_requests, .. } = &self.reported;
        write!(
            out,
            "{sent:.1?} MiB sent; {:.1} received, {:.1} used",
            mebibytes(received_bytes),
            mebibytes(used_bytes)
        )?;
        write!(out, ", {:.1} unread; {spare_requests} hedged reads; {:.1?}", mebibytes(&self.unread_bytes), self.time)
    }
}

pub fn run(site: &Site, python: &mut PythonServer, case: &TrafficCase, prefetching: Prefetching) -> JobTraffic {
    let began = Instant::now();
    // The path of a socket must be short.
    let directory = tempfile::tempdir_in("/tmp").expect("a directory");
    if prefetching == Prefetching::Announced {
        RunningFrontend::record_reads(site, python, case, directory.path());
    }

    let mut traffic = JobTraffic::default();
    let mut counted = site.sent_bytes();
    let mut frontend = RunningFrontend::start(site, case, directory.path());
    let mut program = frontend.begin_job(python, prefetching);
    if let Some(model) = &case.model {
        program.load_model(python, &model.path);
    }
    for epoch in 0..case.epochs {
        if epoch == case.epochs - 1 && case.has(Event::Restart) {
            program.end(python);
            traffic.add_report(&frontend);
            frontend.stop();
            frontend = RunningFrontend::start(site, case, directory.path());
            program = frontend.begin_job(python, prefetching);
        }
        program.run_epoch(python, epoch);
        let sent = site.sent_bytes();
        traffic.epoch_bytes.push(sent - std::mem::replace(&mut counted, sent));
    }

    program.end(python);
    traffic.add_report(&frontend);
    traffic.verdict = frontend.verdict();
    frontend.stop();
    traffic.time = began.elapsed();
    traffic
}
