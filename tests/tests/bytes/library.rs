//! The public readers of `torchfs-core`.

use crate::request::{PathRange, ReadRequest, ReadResults};
use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use std::collections::BTreeMap;
use std::io::{Read, Seek, SeekFrom};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use torchfs_core::data::{Sampler, Source};
use torchfs_core::policy::OrderName;
use torchfs_core::{BatchEntry, Client, EpochOrder, RecordOrder, RecordRange, sync};

pub fn read(client: &sync::Client, request: &ReadRequest) -> ReadResults {
    let paths: Vec<String> = request.reads.iter().map(|read| read.path.clone()).collect();
    let records = (0..).zip(&request.reads).map(|(file, read)| RecordRange::new(file, read.offset, read.length as u32));
    let listed = (0..paths.len()).collect();
    let samples = request.reads.iter().map(|read| read.sample).collect();
    let (source, indices) = match request.reader {
        "Source::paths" => (Source::paths(paths), listed),
        "Source::ranges" | "SampleSet::ordered" => (Source::ranges(paths, records), listed),
        "Source::files" => (Source::files(&request.source), samples),
        "Source::tar_members" => (Source::tar_members(&request.source), samples),
        "Source::webdataset" => (Source::webdataset(&request.source), samples),
        "Source::lines" => (Source::lines(&request.source), samples),
        reader => {
            let name = OrderName::new(&request.order)?;
            if request.is_announced && reader == "read_batch of records" {
                client.block_on(client.as_async().announce_records(RecordOrder::new(
                    name,
                    0,
                    paths,
                    records.collect(),
                )))?;
            } else if request.is_announced && client.as_async().cache_stats().is_some() {
                client.block_on(client.as_async().announce(EpochOrder::paths(0, paths).with_name(name)))?;
            }
            return read_files(client, request);
        }
    };
    read_samples(&client.dataset(source)?, indices, request)
}

fn read_samples(dataset: &sync::SampleSet, indices: Vec<usize>, request: &ReadRequest) -> ReadResults {
    let mut samples = Vec::new();
    if request.reader == "SampleSet::ordered" {
        samples = dataset.ordered(&Sampler::sequential(dataset), 1, 4)?.get_many(&indices)?;
    } else if request.is_announced {
        for batch in dataset.batches(indices, 4) {
            samples.extend(batch?);
        }
    } else {
        samples = dataset.get_many(&indices)?;
    }
    Ok(samples.iter().map(|sample| sample.field("bin").unwrap_or_else(|| sample.bytes()).to_vec()).collect())
}

fn read_files(client: &sync::Client, request: &ReadRequest) -> ReadResults {
    if request.reader.starts_with("read_batch") {
        let mut entries = Vec::new();
        for read in &request.reads {
            entries.push(match request.reader {
                "read_batch of files" => BatchEntry::file(&read.path),
                _ => BatchEntry::range(&read.path, read.offset as i64, read.length),
            });
        }
        return copied(client.block_on(client.as_async().read_batch(&entries)));
    }
    // The reads of a file share its handle, and so its buffers and its readahead.
    let mut by_path = BTreeMap::<&str, Vec<&PathRange>>::new();
    request.reads.iter().for_each(|read| by_path.entry(&read.path).or_default().push(read));
    let mut results = BTreeMap::new();
    for (path, reads) in by_path {
        let contents = match request.reader {
            "sync::FileReader" => read_blocking(client.open(path)?, &reads)?,
            reader => client.block_on(Box::pin(read_file(client.as_async(), reader, path, &reads)))?,
        };
        results.insert(path, contents.into_iter());
    }
    Ok(request.reads.iter().filter_map(|read| results.get_mut(&*read.path)?.next()).collect())
}

fn read_blocking(mut file: impl Read + Seek, reads: &[&PathRange]) -> ReadResults {
    let mut contents = vec![Vec::new(); reads.len()];
    for (read, content) in reads.iter().zip(&mut contents) {
        file.seek(SeekFrom::Start(read.offset))?;
        file.by_ref().take(read.length).read_to_end(content)?;
    }
    Ok(contents)
}

async fn read_file(client: &Client, reader: &str, path: &str, reads: &[&PathRange]) -> ReadResults {
    let ranges: Vec<_> = reads.iter().map(|read| read.range()).collect();
    let location = Path::parse(path)?;
    let mut contents: Vec<Bytes> = Vec::new();
    match reader {
        "read_file" => contents = vec![client.read_file(path).await?; reads.len()],
        "File::read_at" => {
            let file = client.open(path).await?;
            for read in reads {
                contents.push(file.read_at(read.offset, read.length as usize).await?);
            }
        }
        "File::reader" | "FileSnapshot::reader" => {
            let mut file = match reader {
                "File::reader" => client.open(path).await?.reader(),
                _ => client.open_snapshot(path).await?.reader(),
            };
            for read in reads {
                let mut content = Vec::new();
                file.seek(SeekFrom::Start(read.offset)).await?;
                (&mut file).take(read.length).read_to_end(&mut content).await?;
                contents.push(content.into());
            }
        }
        "FileSnapshot::read_ranges" => contents = client.open_snapshot(path).await?.read_ranges(&ranges).await?,
        "FileSnapshot::open_batch" => {
            let file = client.open_snapshot(path).await?;
            let size = file.attr().size as i64;
            let from_end: Vec<_> = reads.iter().map(|read| (read.offset as i64 - size, read.length)).collect();
            return copied(file.open_batch(&from_end).with_window_bytes(8 * reads[0].length).read_to_end().await);
        }
        "RangeReader::read_many" | "RangeReader::read_pieces" => {
            let file = client.content().open(client.stat(path).await?.ino).await?;
            let located = ranges.into_iter().map(|range| file.range(range)).collect::<Result<Vec<_>, _>>()?;
            if reader == "RangeReader::read_many" {
                return copied(client.content().read_many(located).await);
            }
            for range in located {
                contents.push(client.content().read_pieces(range).await?.concat().into());
            }
        }
        "ObjectStore::get" => contents = vec![client.object_store().get(&location).await?.bytes().await?; reads.len()],
        "ObjectStore::get_range" => {
            for range in ranges {
                contents.push(client.object_store().get_range(&location, range).await?);
            }
        }
        "ObjectStore::get_ranges" => contents = client.object_store().get_ranges(&location, &ranges).await?,
        _ => panic!("there is no reader {reader}"),
    }
    Ok(contents.into_iter().map(Vec::from).collect())
}

fn copied(results: Vec<torchfs_core::Result<Bytes>>) -> ReadResults {
    results.into_iter().map(|bytes| Ok(bytes?.into())).collect()
}
