//! Complete command lines of `torchfs sim`, without a cluster.

use super::torchfs;
use serde_json::Value;
use torchfs_tests::{CommandOutput, binary, run, run_with_input};

fn sim(words: &[&str], stdin: &[u8]) -> CommandOutput {
    let mut command = torchfs(["sim"].iter().chain(words));
    command.env_remove("TORCHFS_META");
    run_with_input(&mut command, stdin)
}

fn ok(words: &[&str], stdin: &[u8]) -> String {
    let finished = sim(words, stdin);
    assert_eq!((finished.code, finished.stderr.as_str()), (Some(0), ""), "{words:?}");
    String::from_utf8(finished.stdout).expect("text")
}

/// The paper reports 92.2, 99, 98.7 and 98.5 % for files read in directory order with fifo.
#[test]
#[ignore = "long tier"]
fn one_command_reproduces_the_figures_of_the_paper() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let script = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../benches/figures/run.sh");
    let mut command = std::process::Command::new(script);
    // A debug build takes minutes for the default of 2,000 files.
    command.arg(directory.path()).env("TORCHFS", binary()).env("FILES", "1000");
    let finished = run(&mut command);
    assert_eq!((finished.code, finished.stderr.as_str()), (Some(0), ""));
    let read = |name: &str| std::fs::read_to_string(directory.path().join(name)).expect("made");
    let hits = |figure: &str, prefetch: &str| -> Vec<f64> {
        let json: Value = serde_json::from_str(&read(&format!("{figure}.json"))).expect("JSON");
        let runs = json["runs"].as_array().expect("runs").clone();
        let of = runs.into_iter().filter(|run| run["policy"] == "fifo" && run["prefetch"] == prefetch);
        of.map(|run| run["hit_rate"].as_f64().expect("a rate")).collect()
    };
    let at_least = |rates: &[f64], least: &[f64]| {
        assert!(rates.len() == 4 && rates.iter().zip(least).all(|(rate, least)| rate >= least), "{rates:?} {least:?}");
    };
    for prefetch in ["sequential", "auto"] {
        at_least(&hits("figure4-sequential", prefetch), &[0.922, 0.99, 0.987, 0.985]);
        let without = hits("figure3-shuffled", "none").into_iter().map(|rate| rate - 0.01);
        at_least(&hits("figure4-shuffled", prefetch), &without.collect::<Vec<_>>());
    }
    at_least(&hits("figure4-shuffled", "schedule"), &[0.99; 4]);
    assert!(read("figure3-sequential.svg").contains("read in the order of their listing"));
    assert!(read("figure4-shuffled.txt").contains("reshuffled each epoch"));
}

#[test]
#[ignore = "long tier"]
fn table_json_and_plot_state_the_order() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let plot = directory.path().join("hits.svg");
    let words = ["--epochs", "3", "--cache", "5%,25%", "--policy", "lru,schedule", "--prefetch", "none,schedule"];
    let table = ok(&words, b"");
    assert!(table.starts_with("2,000 files, 125 MiB, 3 times, reshuffled each epoch (seed 1)\n"), "{table}");
    assert_eq!(table.lines().count(), 3 + 8, "{table}");

    let path = plot.to_str().expect("text");
    let json = ok(&[&words[..], &["--json", "--plot", path]].concat(), b"");
    let json: Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(json["order"], "reshuffled each epoch (seed 1)");
    for run in json["runs"].as_array().expect("runs") {
        let (hits, prefetch) = (run["hit_rate"].as_f64().expect("a rate"), run["prefetch"].as_str());
        assert_eq!(hits > 0.99, prefetch == Some("schedule"), "{run}");
        assert_eq!(run["per_epoch"].as_array().map(Vec::len), Some(3));
        assert!(run["storage_bytes_per_epoch"].as_u64() >= run["optimum_bytes_per_epoch"].as_u64(), "{run}");
    }
    let drawn = std::fs::read_to_string(&plot).expect("drawn");
    assert_eq!(drawn.matches("<polyline").count(), 4);
}

#[test]
fn a_trace_is_replayed_epoch_by_epoch() {
    let trace = b"/a\t100\n/b\t100\n\n/b\n/a\n";
    let table = ok(&["-", "--cache", "50%", "--policy", "lru", "--prefetch", "none"], trace);
    let epochs: Vec<Vec<&str>> = table.lines().skip(5).map(|line| line.split_whitespace().collect()).collect();
    assert_eq!(&epochs[0][..3], ["1", "2", "0.00"], "{table}");
    assert_eq!(&epochs[1][..3], ["2", "2", "50.00"], "/b is still there: {table}");
}

#[test]
fn many_machines_are_simulated_without_and_with_a_group() {
    let words = ["--machines", "8", "--files", "800", "--size", "1MiB", "--epochs", "2", "--group-size", "50%"];
    let json: Value = serde_json::from_str(&ok(&[&words[..], &["--json"]].concat(), b"")).expect("JSON");
    assert_eq!(json["runs"].as_array().map(Vec::len), Some(1), "{json}");
    let run = &json["runs"][0];
    assert_eq!((run["cache_bytes"].as_u64(), run["group_size_bytes"].as_u64()), (Some(800 << 20), Some(400 << 20)));
    let storage = |epoch: usize, kind: &str| run["per_epoch"][epoch][kind]["storage_bytes"].as_u64().expect("bytes");
    assert_eq!((storage(0, "with_group"), storage(1, "with_group")), (800 << 20, 0));
    assert!(storage(1, "without_group") > 600 << 20, "{run}");

    let table = ok(&["--machines", "1000", "--same-data", "--files", "2", "--size", "50MiB", "--epochs", "1"], b"");
    assert!(table.contains("read in the order of their listing\n1,000 machines, each reading all files\n"), "{table}");
    assert!(table.contains("cache 10.0 GiB, group size 5.00 GiB, policy schedule, prefetch auto"), "{table}");
    let rows: Vec<String> = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
    assert!(rows.iter().any(|row| row == "1 97.7 GiB 0 B 97.7 GiB 0 B 97.7 GiB 100 MiB"), "{table}");
}

#[test]
fn invalid_arguments_are_explained() {
    for (words, stdin, code, said) in [
        (&["-"][..], &b""[..], 2, "opens no file"),
        (&["-"], b"/a\tx\n", 2, "line 1: 'x' after the tab is not a size"),
        (&["--machines", "1001"], b"", 2, "1 to 1000 machines can be simulated"),
        (&["--machines", "11", "--files", "10"], b"", 2, "11 machines cannot divide 10 files"),
        (&["--machines", "2", "--cache", "1GiB", "--group-size", "2GiB"], b"", 2, "taken from a cache of 1.00 GiB"),
        (&["--machines", "2", "--size", "1TiB"], b"", 2, "at most 64.0 TiB can be simulated"),
        (&["--machines", "2", "--group-size", "90"], b"", 2, "less than a disk block"),
        (&["--machines", "2", "--ranks", "2"], b"", 2, "--ranks"),
        (&["--same-data"], b"", 2, "--machines"),
        (&["/no/such/trace"], b"", 3, "/no/such/trace"),
        (&["--files", "10", "--epochs", "1", "--plot", "/no/such/folder/p.svg"], b"", 3, "/no/such/folder/p.svg"),
    ] {
        let finished = sim(words, stdin);
        assert_eq!(finished.code, Some(code), "{words:?}: {}", finished.stderr);
        assert!(finished.stderr.contains(said), "{words:?}: {}", finished.stderr);
    }
}

#[test]
fn sizes_that_overflow_are_rejected() {
    let finished = sim(&["-"], b"/a\t18446744073709551615\n/b\t18446744073709551615\n");
    assert_eq!(finished.code, Some(2), "{}", finished.stderr);
    assert!(finished.stderr.contains("16 EiB"), "{}", finished.stderr);
}
