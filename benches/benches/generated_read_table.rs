//! Writes a read table of any number of samples, which read the same files again and again.
//!
//! Arguments: the table, the number of samples, the bytes of one, and the absolute paths of `n` files.
//! Sample `i` is record `i / n` of file `i % n`, modulo the number of records in that file.

use std::fs::{self, File};
use torchfs_core::read_table::{RecordedFile, RecordedRange, write_table};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let [table, samples, length, paths @ ..] = &arguments[..] else { return Ok(()) };
    let length: u64 = length.parse()?;

    let mut files = Vec::new();
    for path in paths {
        files.push(RecordedFile { name: path.clone().into(), size: fs::metadata(path)?.len(), ranges: Vec::new() });
    }
    let records: Vec<u64> = files.iter().map(|file| file.size / length).collect();
    let samples = (0..samples.parse()?).map(|index: usize| {
        let file = index % records.len();
        let offset = (index / records.len()) as u64 % records[file] * length;
        vec![RecordedRange { file: file as u32, offset, length }]
    });
    Ok(write_table(File::create(table)?, r#"{"label": "", "directory": "/"}"#.into(), files, samples)?)
}
