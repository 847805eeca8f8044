//! [`LocalTimes`]: what takes the place of snapshots on a local disk, a tree of hard links and rsync.

use crate::files::{CHANGED_FILE_BYTES, DIRECTORY_FILES, FILE_BYTES, changed_paths, directory_name, file_paths};
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

/// Times with warm caches, and without a sync.
pub struct LocalTimes {
    pub link_seconds: f64,
    pub rsync_seconds: f64,
    pub removal_seconds: f64,
}

impl LocalTimes {
    /// Creates the tree in the empty directory `base`, and leaves it there.
    pub fn measure(base: &Path, directories: usize) -> Self {
        // A missing program fails before the tree is made.
        run(base, "rsync --version");
        let top = base.join("data");
        // No command reads or copies content, so the files are holes.
        let create = |path: &str, bytes: usize| {
            File::create_new(top.join(path)).and_then(|file| file.set_len(bytes as u64)).expect("creates");
        };
        for directory in 0..directories {
            fs::create_dir_all(top.join(directory_name(directory))).expect("creates");
            file_paths(directory).for_each(|path| create(&path, FILE_BYTES));
        }
        println!("{} files on the local disk", directories * DIRECTORY_FILES);
        let (link_seconds, _) = time(base, "cp -al data data@v1");
        let changed = changed_paths(directories);
        for path in &changed {
            // The copy keeps the old file.
            fs::remove_file(top.join(path)).expect("removes");
            create(path, CHANGED_FILE_BYTES);
        }
        let (rsync_seconds, listed) = time(base, "rsync -an --delete --itemize-changes data/ data@v1/");
        assert_eq!(listed.lines().filter(|line| line.starts_with(">f")).count(), changed.len());
        let (removal_seconds, _) = time(base, "rm -r data@v1");
        run(base, "sync -f .");
        LocalTimes { link_seconds, rsync_seconds, removal_seconds }
    }
}

/// Runs a command on a disk that has nothing left to write. Returns its seconds and its output.
fn time(directory: &Path, command: &str) -> (f64, String) {
    run(directory, "sync -f .");
    let began = Instant::now();
    let output = run(directory, command);
    let seconds = began.elapsed().as_secs_f64();
    println!("{command}: {seconds:.2} s");
    (seconds, output)
}

fn run(directory: &Path, command: &str) -> String {
    let (program, arguments) = command.split_once(' ').expect("a program with arguments");
    let output = Command::new(program).args(arguments.split(' ')).current_dir(directory).output();
    let output = output.unwrap_or_else(|error| panic!("this benchmark needs {program}; install it: {error}"));
    assert!(output.status.success(), "{command} has failed: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}
