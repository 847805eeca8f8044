//! The names and sizes of the files. They are the same in a cluster and on the local disk.

pub const DIRECTORY_FILES: usize = 1000;
pub const FILE_BYTES: usize = 100;

/// A changed file has another size, so that neither rsync nor `diff` reads it.
pub const CHANGED_FILE_BYTES: usize = FILE_BYTES + 1;

/// One of so many files changes.
const CHANGED_EVERY: usize = 100;

pub fn directory_name(directory: usize) -> String {
    format!("n{directory:08}")
}

/// The paths of the files in a directory, from the top of the tree.
pub fn file_paths(directory: usize) -> impl Iterator<Item = String> {
    (0..DIRECTORY_FILES).map(move |file| format!("{}/image_{file:06}.JPEG", directory_name(directory)))
}

/// The paths of the files that change: some in each directory.
pub fn changed_paths(directories: usize) -> Vec<String> {
    (0..directories).flat_map(|directory| file_paths(directory).step_by(CHANGED_EVERY)).collect()
}
