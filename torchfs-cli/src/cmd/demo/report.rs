//! The results of the demo as a table, and its exit code.

use super::dataset::DemoDataset;
use super::epoch::EpochResult;
use super::page_cache::is_in_memory;
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, count_text, counted, micros_text, size_text};
use std::io::{self, Write};
use torchfs_protocol::meta::Status;

/// Maximum number of listed errors.
const NAMED_MAX: usize = 10;

/// The results of all epochs, and of the same reads without TorchFS.
#[derive(Debug)]
pub struct DemoReport {
    pub local_from_disk: EpochResult,
    pub local_from_memory: EpochResult,
    pub unannounced: EpochResult,
    pub announced: EpochResult,
    pub cached: EpochResult,
    pub with_failures: EpochResult,
}

impl EpochResult {
    fn files_per_second(&self) -> f64 {
        self.verified as f64 / self.seconds
    }
}

impl DemoReport {
    /// Writes the table, and what the demo has shown.
    pub fn print(&self, status: &Status, dataset: &DemoDataset) -> CommandResult {
        let mut out = output::stdout();
        writeln!(out)?;
        self.write_table(&mut out, dataset)?;
        writeln!(out)?;
        let gain = self.announced.files_per_second() / self.unannounced.files_per_second();
        writeln!(out, "order     with the announced order, the epoch ran at {gain:.1} times the speed")?;
        let failing = &self.with_failures;
        writeln!(out, "stopped   {}", failing.stopped.as_deref().unwrap_or("no node"))?;
        writeln!(
            out,
            "          {} replaced theirs; the longest wait for a file was {}",
            counted(failing.traffic.map_or(0, |traffic| traffic.spares_won), "other shard", "other shards"),
            micros_text(failing.longest_wait.as_micros() as u64)
        )?;
        let factor = status.stored_bytes as f64 / status.bytes.max(1) as f64;
        let (stored, bytes) = (size_text(status.stored_bytes), size_text(status.bytes));
        writeln!(out, "stored    {stored} for {bytes} of files: {factor:.2} x")?;
        writeln!(
            out,
            "compared  \"local disk\" is the same reads without TorchFS. Here, all nodes share the readers' CPUs"
        )?;
        if is_in_memory(&dataset.root) {
            writeln!(out, "          the dataset is on tmpfs, so both baselines read from memory")?;
        }
        if cfg!(debug_assertions) {
            writeln!(out, "build     this is a debug build, so its rates are not those of a release build;")?;
            writeln!(out, "          `./demo --release` or an installed `torchfs demo` shows those")?;
        }
        if self.failures() == 0 {
            let files = count_text(dataset.files.len() as u64);
            writeln!(out, "proved    all {files} files had the bytes of the source in every epoch, also while")?;
            writeln!(out, "          two of six storage nodes and the metadata leader were stopped")?;
        }
        Ok(out.flush()?)
    }

    /// Each baseline has a row, and the epochs that are compared with it follow.
    fn write_table(&self, out: &mut impl Write, dataset: &DemoDataset) -> io::Result<()> {
        let groups: [&[(&str, &EpochResult)]; 3] = [
            &[
                ("local disk, first read", &self.local_from_disk),
                ("  1. empty cache, no order", &self.unannounced),
                ("  2. empty cache, announced order", &self.announced),
            ],
            &[("local disk, read again", &self.local_from_memory), ("  3. from the cache", &self.cached)],
            &[("epoch 2, all nodes up", &self.announced), ("  4. the same, three nodes stopped", &self.with_failures)],
        ];
        let columns = ["baseline and epochs", "files/s", "MB/s", "seconds", "of baseline", "received", "verified"];
        let mut table = output::table(&columns, "<>>>>>>");
        for group in groups {
            let baseline = group[0].1.files_per_second();
            for (name, epoch) in group {
                table.add_row([
                    (*name).to_owned(),
                    count_text(epoch.files_per_second() as u64),
                    format!("{:.1}", epoch.bytes as f64 / epoch.seconds / 1e6),
                    format!("{:.2}", epoch.seconds),
                    format!("{:.0} %", 100.0 * epoch.files_per_second() / baseline),
                    epoch.traffic.map_or("-".to_owned(), |traffic| size_text(traffic.received_bytes)),
                    format!("{} of {}", count_text(epoch.verified), count_text(dataset.files.len() as u64)),
                ]);
            }
        }
        output::write_table(out, &table)
    }

    fn all(&self) -> [&EpochResult; 6] {
        let DemoReport { local_from_disk, local_from_memory, unannounced, announced, cached, with_failures } = self;
        [local_from_disk, local_from_memory, unannounced, announced, cached, with_failures]
    }

    fn failures(&self) -> usize {
        self.all().iter().map(|epoch| epoch.failed.len()).sum()
    }

    /// Fails if any file was wrong or unreadable.
    pub fn verdict(self) -> CommandResult {
        let failures = self.failures();
        if failures == 0 {
            return Ok(());
        }
        let mut results = BatchResult::new("demo");
        for error in self.all().into_iter().flat_map(|epoch| &epoch.failed).take(NAMED_MAX) {
            results.note(Err(CommandError::from(error.clone()).without_hint()))?;
        }
        let exit = results.finish().err().map_or(Exit::Failed, |failure| failure.exit);
        Err(CommandError::new(exit, format!("{failures} reads failed or returned wrong data")))
    }
}

/// `2,000 files, 31.2 MiB in 1.21 s: 1,652 files/s, 27.0 MB/s`.
pub fn rates(files: u64, bytes: u64, seconds: f64) -> String {
    format!(
        "{} files, {} in {seconds:.2} s: {} files/s, {:.1} MB/s",
        count_text(files),
        size_text(bytes),
        count_text((files as f64 / seconds) as u64),
        bytes as f64 / seconds / 1e6
    )
}
