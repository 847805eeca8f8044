//! Gives a snapshot an index of any number of rows, which name its files again and again. `benches/run index` runs it.
//!
//! Arguments: the path of a snapshot with small files, and the number of rows. `TORCHFS_META` names the cluster.

use torchfs_core::{Client, InodeId, RemotePath, Result};
use torchfs_protocol::meta::FileKind;

const ROWS_PER_DIRECTORY: u64 = 100_000;

/// Above all real ones.
const FIRST_INODE: u64 = 1 << 50;

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let [path, rows] = &arguments[..] else { return Ok(()) };
    let (path, rows) = (RemotePath::new(path.as_bytes()), rows.parse::<u64>().expect("a number of rows"));
    let client = Client::connect(std::env::var("TORCHFS_META").expect("names the cluster").split(',')).await?;
    let mut files = Vec::new();
    for entry in client.list(path.bytes()).await?.into_iter().filter(|entry| entry.attr.kind == FileKind::File) {
        files.push(client.content().open(entry.attr.ino).await?);
    }
    let directory = torchfs_core::content::FileContent::new(client.stat(path.bytes()).await?, Default::default());
    let mut index = client.begin_index(&path).await?.expect("the snapshot has no index");
    for first in (0..rows).step_by(ROWS_PER_DIRECTORY as usize) {
        let name = format!("n{:08}", first / ROWS_PER_DIRECTORY);
        index.add_unlisted(name.as_bytes(), InodeId(FIRST_INODE - 1 - first), &directory).await?;
        for row in first..rows.min(first + ROWS_PER_DIRECTORY) {
            let (path, file) = (format!("{name}/{name}_{row:010}.JPEG"), &files[row as usize % files.len()]);
            index.add_unlisted(path.as_bytes(), InodeId(FIRST_INODE + row), file).await?;
        }
    }
    println!("{}", index.commit().await?.expect("no other client builds one"));
    Ok(())
}
