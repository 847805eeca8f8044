//! The clients that change the source while its snapshots are made: writers, and compaction.

use super::model::{ChangeSequence, PARTS, SEQUENCES, SOURCE, SourceChange, sequence_directory};
use super::{CountedEvent, ScenarioState, connect_client};
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use std::ops::Range;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Client, Context, ErrorKind, Result};
use torchfs_protocol::meta::SnapshotState;
use torchfs_transfer::{CompactOptions, Progress, compact_tree};

/// Number of names for files in a directory. They are few, so that renames replace files.
const FILE_NAMES: u32 = 4;

/// Pause after a change. Several changes fit into a build.
const PAUSE_MS: Range<u64> = 0..60;

/// Pause after a compaction, and after a call that storage nodes have failed.
const LONG_PAUSE: Duration = Duration::from_millis(400);

/// Makes the calls of one sequence until the rounds are over. Several clients take turns.
/// Fails with the first error that no outage explains.
pub async fn write(state: &ScenarioState, own: usize, clients: &[Client]) -> Result<()> {
    let mut rng = state.rng(10 + own as u64);
    let mut directories: Vec<String> = (0..PARTS).map(|part| sequence_directory(part, own)).collect();
    for client in clients.iter().cycle().take_while(|_| !state.are_rounds_over.get()) {
        let change = choose_change(&state.model.borrow().sequences[own], own, &mut directories, &mut rng);
        state.model.borrow_mut().sequences[own].begin(change.clone());
        while let Err(error) = Box::pin(call(client, &change)).await {
            if !error.kind().is_transient() {
                return Err(error.context(format!("sequence {own}")));
            }
            sleep(LONG_PAUSE).await;
        }
        state.model.borrow_mut().sequences[own].returned += 1;
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
    }
    for client in clients {
        Box::pin(client.sync()).await?;
        Box::pin(client.namespace().leave()).await;
    }
    Ok(())
}

/// New names are in the latest directory of each part, because a recalled directory is not delegated for a while.
fn choose_change(
    sequence: &ChangeSequence,
    own: usize,
    directories: &mut Vec<String>,
    rng: &mut StdRng,
) -> SourceChange {
    let age: usize = rng.random_range(0..PARTS);
    let directory = &directories[directories.len() - 1 - age];
    let path = format!("{directory}/f{}", rng.random_range(0..FILE_NAMES));
    let files = sequence.latest().iter().filter(|(_, content)| content.is_some());
    let file = files.map(|(path, _)| path.clone()).choose(&mut *rng);
    // Compaction saves space only for files that fill more than one block together.
    let content = Bytes::from(format!("{own}:{} ", sequence.begun()).repeat(rng.random_range(1..10_000)));
    match (rng.random_range(0..100), file) {
        (0..8, _) => {
            let new = format!("{}/d{}", sequence_directory(directories.len() % PARTS, own), directories.len());
            directories.push(new.clone());
            SourceChange::Mkdir(new)
        }
        (8..30, Some(file)) if file != path => SourceChange::Rename(file, path),
        (30..44, Some(file)) => SourceChange::Unlink(file),
        (44..54, Some(file)) => SourceChange::Write(file, content),
        _ => SourceChange::Write(path, content),
    }
}

async fn call(client: &Client, change: &SourceChange) -> Result<()> {
    let whole = |path: &str| format!("{SOURCE}/{path}");
    match change {
        SourceChange::Mkdir(path) => client.mkdir(whole(path)).await.map(drop),
        SourceChange::Write(path, content) => client.write_file(whole(path), content.clone()).await.map(drop),
        SourceChange::Rename(from, to) => client.rename(whole(from), whole(to)).await,
        SourceChange::Unlink(path) => client.unlink(whole(path)).await,
    }
}

/// Compacts the directories of the sequences until the rounds are over: mostly in the source, sometimes in a snapshot.
/// Fails if a directory cannot be compacted at all.
pub async fn compact(state: &ScenarioState) -> Result<()> {
    let (client, mut rng) = (connect_client().await, state.rng(1));
    while !state.are_rounds_over.get() {
        let ready = client.snapshots().await?.into_iter().filter(|snapshot| snapshot.state == SnapshotState::Ready);
        let snapshot = ready.choose(&mut rng).filter(|_| rng.random_ratio(1, 3));
        let root = snapshot.as_ref().map_or(SOURCE.into(), |snapshot| String::from_utf8_lossy(&snapshot.path));
        let path = format!("{root}/{}", sequence_directory(rng.random_range(0..PARTS), rng.random_range(0..SEQUENCES)));
        let progress = Progress::default();
        match Box::pin(compact_tree(&client, &path, CompactOptions::default(), &progress)).await {
            // The snapshot is removed since.
            Err(error) if error.kind() == ErrorKind::NotFound && snapshot.is_some() => {}
            compacted => {
                let report = compacted.context(|| format!("compact {path}"))?;
                state.log(&format!("compaction of {path} has moved {} files: {:?}", report.moved, report.failed));
                if report.moved > 0 {
                    state.count(CountedEvent::Compaction);
                }
            }
        }
        sleep(LONG_PAUSE).await;
    }
    Ok(())
}
