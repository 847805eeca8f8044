//! The program `torchfs`: clusters, mounts and files from the command line. The library crates do the work.

/// Prints a line on stderr. Ignores errors, because stderr may be a closed pipe.
macro_rules! note {
    ($($arg:tt)*) => {{
        let line = format!($($arg)*);
        let _ = std::io::Write::write_all(&mut std::io::stderr(), (line + "\n").as_bytes());
    }};
}

mod args;
mod cmd;
mod exit;
mod memory;
mod output;
mod progress;
mod signal;
mod summary;

use clap::Parser;
use std::process::ExitCode;

fn main() -> ExitCode {
    memory::return_freed_memory();
    let words: Vec<_> = std::env::args_os().collect();
    let cli = args::Cli::parse_from(args::translate_mount_helper(&words).unwrap_or(words));
    if let Err(error) = torchfs_core::descriptors::raise_limit() {
        note!("torchfs: warning: {error}");
    }
    let command = cli.command.name();
    match cmd::run(cli) {
        Ok(()) => exit::Exit::Ok.into(),
        Err(failure) => failure.report(command),
    }
}
