//! Tests of the accepted and rejected command lines, and of the help texts.

use super::values::peers;
use super::*;
use clap::error::ErrorKind;
use clap::{Command, CommandFactory};
use torchfs_core::MetaId;

fn parse(words: &[&str]) -> Result<Cli, clap::Error> {
    Cli::from_words(std::iter::once(&"torchfs").chain(words).map(OsString::from).collect())
}

fn command(words: &[&str]) -> CliCommand {
    parse(words).expect("parses").command
}

#[test]
fn the_clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn every_command_shows_an_example() {
    for command in Cli::command().get_subcommands() {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        assert!(help.contains(&format!("torchfs {}", command.get_name())), "{} shows no example", command.get_name());
    }
}

/// A command and all its subcommands.
fn with_subcommands(command: &Command) -> Vec<&Command> {
    let below = command.get_subcommands().flat_map(with_subcommands);
    std::iter::once(command).chain(below).collect()
}

#[test]
fn help_texts_fit_80_columns() {
    const COLUMNS: usize = 80;
    // A paragraph is one line, which clap wraps. All other lines must fit unwrapped.
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ') && !line.ends_with(':');
    let root = Cli::command();
    for command in with_subcommands(&root) {
        let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let lines: Vec<&str> = help.lines().collect();
        for pair in lines.windows(2) {
            assert!(!(is_prose(pair[0]) && is_prose(pair[1])), "{}: {}", command.get_name(), pair[0]);
        }
        for line in lines.iter().filter(|line| !is_prose(line)) {
            assert!(line.chars().count() <= COLUMNS, "{}: {line}", command.get_name());
        }
    }
}

#[test]
fn commands_without_a_cluster_hide_the_meta_flag() {
    let mut root = Cli::command();
    root.build();
    let shows = |words: &[&str]| {
        let command = words.iter().try_fold(&root, |command, word| command.find_subcommand(word)).expect("a command");
        command.get_arguments().any(|arg| arg.get_id() == "meta" && !arg.is_hide_set())
    };
    for words in [&["sim"][..], &["trace", "summary"], &["trace", "replay"], &["stats"], &["warm"], &["pin"]] {
        assert!(!shows(words), "{words:?}");
    }
    assert!(shows(&["ls"]) && shows(&["mount"]) && shows(&["recover", "put"]));
    // The flag is accepted nevertheless.
    assert_eq!(parse(&["warm", "m", "--meta", "a:1,b:2"]).expect("parses").global.meta, ["a:1", "b:2"]);
    assert_eq!(parse(&["--meta", "a:1", "trace", "summary", "f"]).expect("parses").global.meta, ["a:1"]);
}

#[test]
fn all_commands_accept_their_flags() {
    let lines: &[&[&str]] = &[
        &["up", "--data", "d", "--metas", "3", "--stores", "6", "--port", "7100", "--ec", "4+2", "--mount", "m"],
        &["meta", "--id", "1", "--listen", "a:1", "--peers", "1=a:1,2=b:1", "--data", "d", "--ec", "4+2"],
        &[
            "store",
            "--listen",
            "a:1",
            "--meta",
            "a:1,b:1",
            "--data",
            "d",
            "--capacity",
            "10G",
            "--domain",
            "host=h,rack=r",
        ],
        &["mount", "m", "--cache-dir", "c", "--cache-size", "1G", "--background"],
        &["mount", "m", "--cache-size", "25%", "--eviction", "lfu", "--prefetch", "none"],
        &["mount", "m", "--cache-group", "job7", "--group-size", "90%", "--group-listen", "10.0.0.1:7300"],
        &["agent", "start", "--cache-group", "job7", "--group-size", "100G", "--group-listen", "0.0.0.0:7300"],
        &["get", "--cache-group", "job7", "/a", "b"],
        &["get", "--cache-group=", "/a", "b"],
        &["umount", "--lazy", "m", "n"],
        &["trace", "record", "m", "f", "--for", "30s"],
        &["trace", "summary", "f", "--files", "3", "--json", "--plot", "p.svg"],
        &["trace", "replay", "f", "d", "--speed", "max", "--make-files", "--reads", "whole", "--json"],
        &["recover"],
        &["recover", "list", "--json", "--cache-dir", "c"],
        &["recover", "--cache-dir", "c", "put", "id", "/a"],
        &["recover", "put", "--append", "id"],
        &["recover", "drop", "id", "other"],
        &["stats"],
        &["stats", "m", "--watch"],
        &["stats", "--watch=5", "--json"],
        &["put", "-r", "a", "b", "/c"],
        &["get", "-r", "/a", "/b", "c"],
        &["ls", "-l", "-R", "--json", "/"],
        &["ls"],
        &["cat", "/a", "-"],
        &["stat", "--json", "/a"],
        &["mkdir", "-p", "/a"],
        &["cp", "-Rp", "--json", "/a", "/b", "/c"],
        &["mv", "/a", "/b"],
        &["rm", "-r", "/a"],
        &["du", "--json", "/a"],
        &["df", "--json"],
        &["df", "/a"],
        &["quota", "set", "/a", "/b", "--bytes", "10T", "--files", "none"],
        &["quota", "rm", "/a"],
        &["quota", "ls", "--json"],
        &["snapshot", "/a", "v1", "--json"],
        &["snapshot", "/a@v1"],
        &["snapshot", "-m", "- a list", "--protect", "/a", "v1"],
        &["snapshot", "create", "/a@v1", "--message", "ls"],
        &["snapshot", "unprotect", "/a@v1", "/a@v2"],
        &["snapshot", "create", "/a", "ls"],
        &["snapshot", "ls", "/a", "--json"],
        &["snapshot", "rm", "/a@v1", "/a@v2"],
        &["snapshot", "diff", "/a@v1", "/b"],
        &["snapshot", "restore", "/a@v1", "--to", "/b", "--dry-run", "--force"],
        &["snapshot", "/a", "v1", "--no-index"],
        &["snapshot", "index", "/a@v1", "--remove"],
        &["snapshot", "digest", "/a@v1", "--verify", "--manifest"],
        &["ln", "-s", "a", "/b"],
        &["status", "--json"],
        &["meta", "--id", "4", "--listen", "a:1", "--data", "d", "--meta", "a:1"],
        &["meta", "ls", "--json"],
        &["meta", "add", "a:1"],
        &["meta", "remove", "2", "--meta", "a:1"],
        &["meta", "backup", "f"],
        &["meta", "restore", "f", "d"],
        &["meta", "confirm-restore"],
        &["node", "ls", "--json"],
        &["node", "drain", "3", "--wait"],
        &["node", "drain", "3", "--cancel"],
        &["node", "rm", "3"],
        &["repair", "/a", "/b"],
        &["scrub"],
        &["scrub", "--now", "--node", "3"],
        &["scrub", "--status"],
        &["policy", "get", "/a"],
        &["policy", "set", "/a", "--ec", "6+3"],
        &["sim"],
        &[
            "sim",
            "--files",
            "10",
            "--size",
            "1M",
            "--epochs",
            "2",
            "--order",
            "sequential",
            "--json",
            "--plot",
            "p.svg",
        ],
        &["sim", "--cache", "5%,1G", "--policy", "fifo,filo,lru,lfu,schedule", "--prefetch", "none,sequential,history"],
        &[
            "sim",
            "trace",
            "--announce",
            "ahead",
            "--workers",
            "4",
            "--batch",
            "8",
            "--fetch-opens",
            "4",
            "--fetches",
            "8",
        ],
        &["demo"],
        &["demo", "d"],
        &["completions", "zsh"],
    ];
    for words in lines {
        assert_eq!(parse(words).expect("parses").global.command, words[0]);
    }
}

#[test]
fn the_meta_flag_works_before_and_after_the_command() {
    for words in [["--meta", "a:1,b:2", "ls"], ["ls", "--meta", "a:1,b:2"]] {
        assert_eq!(parse(&words).expect("parses").global.meta, ["a:1", "b:2"]);
    }
}

#[test]
fn a_flag_may_precede_a_subcommand_of_snapshot() {
    let CliCommand::Snapshot(args) = command(&["snapshot", "-q", "--json", "ls"]) else { panic!("another command") };
    assert!(args.json && args.path.is_none() && matches!(args.action, Some(SnapshotAction::Ls { path: None })));
}

#[test]
fn invalid_command_lines_are_rejected() {
    let lines: &[&[&str]] = &[
        &[],
        &["fly"],
        &["up"],
        &["up", "--data", "d", "--metas", "0"],
        &["up", "--data", "d", "--ec", "4"],
        &["meta", "--listen", "a:1", "--data", "d"],
        &["meta", "--id", "1", "ls"],
        &["meta", "add"],
        &["meta", "restore", "f"],
        &["meta", "--id", "1", "--listen", "a:1", "--peers", "a:1", "--data", "d"],
        &["store", "--listen", "a:1", "--data", "d", "--capacity", "lots"],
        &["store", "--listen", "a:1", "--data", "d", "--domain", "shelf=1"],
        &["put", "a"],
        &["get", "--cache-group", "job7", "--group-size", "1G", "/a", "b"],
        &["agent", "start", "--cache-group", "job7", "--group-listen", "7300"],
        &["cp", "/a"],
        &["mv", "/a"],
        &["policy", "set", "/a"],
        &["quota", "set", "/a"],
        &["quota", "set", "/a", "--files", "5M"],
        &["snapshot"],
        &["snapshot", "/a", "v1", "--index", "--no-index"],
        &["snapshot", "rm"],
        &["snapshot", "/a", "v1", "v2"],
        &["node", "drain", "3", "--cancel", "--wait"],
        &["repair"],
        &["completions", "cobol"],
        &["ls", "--no-such-flag"],
        &["sim", "--policy", "mru"],
        &["sim", "--cache", "0%"],
        &["sim", "trace", "--files", "10"],
        &["sim", "--files", "0"],
    ];
    for words in lines {
        let error = parse(words).expect_err(&words.join(" "));
        assert!(error.use_stderr() && error.exit_code() == 2, "{words:?}: {error}");
        assert_ne!(error.kind(), ErrorKind::DisplayHelp);
    }
}

#[test]
fn the_short_flag_for_sizes_is_the_one_of_coreutils() {
    for words in [&["ls", "-lah"][..], &["du", "-sh", "/a"], &["df", "-h"], &["du", "-h", "--max-depth=1"]] {
        assert_eq!(parse(words).expect("parses").global.command, words[0]);
    }
    for name in ["ls", "du", "df"] {
        assert_eq!(parse(&[name, "--help"]).expect_err("help").kind(), ErrorKind::DisplayHelp);
    }
}

#[test]
fn sizes_are_binary_unless_the_unit_ends_with_b() {
    let table = [
        ("0", 0),
        ("123", 123),
        ("10G", 10 << 30),
        ("10g", 10 << 30),
        ("500GiB", 500 << 30),
        ("10GB", 10_000_000_000),
        ("1.5M", 3 << 19),
        ("4 KiB", 4096),
        ("7b", 7),
    ];
    for (text, bytes) in table {
        assert_eq!(text.parse::<ByteSize>(), Ok(ByteSize(bytes)), "{text}");
    }
    for bad in ["", "G", "10X", "-1", "1.2.3", "99999999999P", "ten"] {
        assert!(bad.parse::<ByteSize>().is_err(), "{bad}");
    }
}

#[test]
fn the_settings_of_repair_have_the_defaults_of_the_nodes() {
    let CliCommand::Up(up) = command(&["up", "--data", "d"]) else { panic!("another command") };
    assert_eq!(up.repair_after.0, torchfs_protocol::settings::REPAIR_AFTER);
    let store = ["store", "--listen", "a:1", "--data", "d"];
    let CliCommand::Store(store) = command(&store) else { panic!("another command") };
    assert_eq!(store.background_rate.0, torchfs_store::BACKGROUND_BYTES_PER_SECOND);
}

#[test]
fn percentages_refer_to_the_disk_or_all_files() {
    let message = parse(&["sim", "--cache", "200%"]).expect_err("refused").to_string();
    assert!(message.contains("'200%' is no part of all files: write 1% to 100%"), "{message}");
    let message = parse(&["mount", "m", "--cache-size", "200%"]).expect_err("refused").to_string();
    assert!(message.contains("'200%' is no part of a disk"), "{message}");
}

#[test]
fn peers_have_unique_numbers() {
    let two = peers("2=b:7100, 1=a:7100").expect("parses");
    assert_eq!(two.into_iter().collect::<Vec<_>>(), [(MetaId(1), "a:7100".into()), (MetaId(2), "b:7100".into())]);
    for bad in ["", "1", "a:1", "0=a:1", "1=a", "1=a:x", "1=:5", "1=a:1,1=b:1", "x=a:1"] {
        assert!(peers(bad).is_err(), "{bad}");
    }
    assert!(address("[::1]:7100").is_ok());
}

#[test]
fn plots_must_be_svg_files() {
    assert!(parse(&["sim", "--plot", "hits.SVG"]).is_ok());
    let refused = parse(&["trace", "summary", "a.trace", "--plot", "opens.png"]).expect_err("it would be no PNG");
    assert!(refused.to_string().contains("ends in .svg"), "{refused}");
}

#[test]
fn the_command_lines_of_the_release_are_accepted() {
    for line in include_str!("../../tests/compatibility/ced2baa1/commands.txt").lines() {
        let words: Vec<&str> = line.split(' ').collect();
        parse(&words).unwrap_or_else(|error| panic!("torchfs {line}: {error}"));
    }
}
