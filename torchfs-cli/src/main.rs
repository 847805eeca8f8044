//! The program `torchfs`: clusters, mounts and files from the command line. The library crates do the work.

/// Prints lines on stderr, with characters that control a terminal escaped. Ignores errors, because stderr may be a closed pipe.
macro_rules! note {
    ($($arg:tt)*) => {{
        let line = $crate::output::printable_lines(&format!($($arg)*));
        $crate::log::write_stderr((line + "\n").as_bytes());
    }};
}

/// Prints a line on stdout that only tells what happens. Ignores errors, unlike `println!`, which panics.
macro_rules! announce {
    ($($arg:tt)*) => {
        $crate::log::write_stdout((format!($($arg)*) + "\n").as_bytes())
    };
}

/// Prints a line on stdout that is the result of a command. Returns an `io::Result`.
macro_rules! print_result {
    ($($arg:tt)*) => {
        std::io::Write::write_all(&mut std::io::stdout(), (format!($($arg)*) + "\n").as_bytes())
    };
}

/// As [`note!`], but prints nothing with `--quiet`.
macro_rules! remark {
    ($global:expr, $($arg:tt)*) => {
        if !$global.quiet {
            note!($($arg)*)
        }
    };
}

mod args;
mod cmd;
mod exit;
mod log;
mod memory;
mod output;
mod progress;
mod resident_pages;
mod signal;

use std::process::ExitCode;

fn main() -> ExitCode {
    memory::return_freed_memory();
    let cli = match args::Cli::from_words(args::own_words()) {
        Ok(cli) => cli,
        Err(error) => return args::report_refusal(error),
    };
    memory::limit_heaps(&cli.command);
    if matches!(cli.command, args::CliCommand::Mount(_)) {
        resident_pages::fault_in_zeroed_memory();
    }
    if let Err(error) = torchfs_protocol::descriptors::raise_limit() {
        note!("torchfs: warning: {error}");
    }
    let command = cli.global.command.clone();
    match cmd::run(cli) {
        Ok(()) => exit::Exit::Ok.into(),
        Err(failure) => failure.report(&command),
    }
}
