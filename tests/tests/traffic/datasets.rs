//! [`Datasets`]: the files of one seed. Each case makes its samples of them.

use crate::python::PythonServer;
use crate::site::Site;
use crate::sizes::Sizes;
use rand::RngExt;
use rand::rngs::StdRng;
use serde::Serialize;
use serde_json::json;
use std::ops::RangeInclusive;
use std::path::Path;
use torchfs_tests::{Noise, write_file};

pub const KIB: u64 = 1 << 10;
pub const MIB: u64 = 1 << 20;

/// Several times the prefetch depth, as real datasets are.
pub const DATASET_BYTES: u64 = 48 * MIB;

/// Each sample takes time, so small ones make a smaller dataset.
pub const SAMPLES_MAX: u64 = 600;

const SECOND_DATASET_BYTES: u64 = 12 * MIB;
const MODEL_BYTES: u64 = 24 * MIB;

#[derive(Clone, Debug, Serialize)]
pub struct PathRange {
    pub path: String,
    pub offset: u64,
    pub length: u64,
}

/// A table of the library `datasets`, with a wide column and a narrow one.
pub struct ArrowTable {
    /// Its directory and its length.
    pub whole: PathRange,
    pub rows: u64,
}

/// Each range is a whole file.
pub struct Datasets {
    /// Small, medium and large files. Those of one list have similar lengths.
    pub files: [Vec<PathRange>; 3],
    /// For records.
    pub shards: Vec<PathRange>,
    pub table: ArrowTable,
    /// For a validation or a second job.
    pub second: Vec<PathRange>,
    pub model: PathRange,
}

impl Datasets {
    pub fn write(site: &Site, python: &mut PythonServer, sizes: &Sizes, random: &mut StdRng) -> Self {
        let root = site.bucket.directory().join("data");
        let mut similar = |name, lengths: RangeInclusive<u64>, total_bytes: u64| {
            let length = sizes.length(random, lengths);
            let count = (total_bytes / length).min(SAMPLES_MAX);
            let spread = if random.random_bool(0.5) { length / 8 } else { 0 };
            let lengths = (0..count).map(|_| random.random_range(length - spread..=length + spread));
            write_files(&root, name, lengths)
        };
        let files = [
            similar("small", 4 * KIB..=128 * KIB, DATASET_BYTES),
            similar("medium", 256 * KIB..=MIB, DATASET_BYTES),
            similar("large", 2 * MIB..=4 * MIB, 2 * DATASET_BYTES),
        ];
        let second = similar("second", 64 * KIB..=256 * KIB, SECOND_DATASET_BYTES);
        let shards = write_files(&root, "shards", [DATASET_BYTES / 2; 2].into_iter());
        let model = write_files(&root, "model", [MODEL_BYTES].into_iter()).remove(0);

        let value_bytes = sizes.length(random, 64 * KIB..=256 * KIB);
        let rows = (DATASET_BYTES / value_bytes).min(SAMPLES_MAX);
        python.call(
            &json!({ "call": "write_table", "path": root.join("table"), "rows": rows, "value_bytes": value_bytes }),
        );
        let whole = PathRange { path: "/data/table".to_owned(), offset: 0, length: rows * value_bytes };

        site.cluster.torchfs(["put", "-r", root.to_str().expect("is UTF-8"), "/"]).ok();
        Datasets { files, shards, table: ArrowTable { whole, rows }, second, model }
    }
}

fn write_files(root: &Path, directory: &str, lengths: impl Iterator<Item = u64>) -> Vec<PathRange> {
    let mut block = Noise::new(1).bytes(MIB as usize);
    let mut files = Vec::new();
    for (number, length) in lengths.enumerate() {
        block.rotate_left(1);
        let content = block.repeat(length.div_ceil(MIB) as usize);
        write_file(&root.join(format!("{directory}/{number:04}")), &content[..length as usize]);
        files.push(PathRange { path: format!("/data/{directory}/{number:04}"), offset: 0, length });
    }
    files
}
