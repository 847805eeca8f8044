//! The synchronous client.

use super::datasets::{numbered, write_named};
use super::pattern;
use crate::data::{Sampler, Source};
use crate::sync::{Client, SampleSet};
use std::io::{BufRead, Read, Seek, SeekFrom, Write};

/// It outlasts its client.
fn dataset(count: usize) -> SampleSet {
    let client = Client::in_memory().unwrap();
    client.block_on(write_named(client.as_async(), numbered(count)));
    client.dataset(Source::files("/d")).unwrap()
}

#[test]
fn files_have_the_traits_of_std_and_a_dropped_writer_changes_nothing() {
    let (client, content) = (Client::in_memory().unwrap(), pattern(1, (2 << 20) + 5));
    let mut upload = client.upload("/f").unwrap();
    content.chunks(1000).for_each(|chunk| upload.write_all(chunk).unwrap());
    upload.flush().unwrap();
    assert!(client.stat("/f").is_err());
    assert_eq!(upload.commit().unwrap().size, content.len() as u64);
    client.upload("/f").unwrap().write_all(b"abandoned").unwrap();
    client.create("/f").unwrap().write_all(b"abandoned").unwrap();

    let (mut reader, mut read) = (client.open("/f").unwrap(), Vec::new());
    reader.read_until(content[50], &mut read).unwrap();
    let mut writer = client.create("/f").unwrap();
    writer.write_all(b"?? body").unwrap();
    writer.rewind().unwrap();
    writer.write_all(b"04").unwrap();
    writer.close().unwrap();
    assert_eq!(client.read_file("/f").unwrap(), "04 body");
    reader.read_to_end(&mut read).unwrap();
    assert!(read == content);
    assert_eq!(reader.seek(SeekFrom::End(-5)).unwrap(), 2 << 20);
    assert_eq!(reader.read_ranges(&[1..3, 2 << 20..u64::MAX]).unwrap(), [&content[1..3], &content[2 << 20..]]);
    assert_eq!(reader.fill_buf().unwrap(), &content[2 << 20..]);
    assert_eq!(client.walk("/").map(|entry| entry.unwrap().path.to_string()).collect::<Vec<_>>(), ["/f"]);
    client.shutdown().unwrap();
}

#[tokio::test]
async fn it_is_made_used_and_dropped_inside_another_runtime() {
    let data = dataset(20);
    assert_eq!(data.get_many(&[3, 1]).unwrap()[1].name().to_str(), Some("c0/001.jpg"));
    let batches = data.batches(&Sampler::shuffled(&data, 1).endless(), 8);
    drop(data);
    assert_eq!(batches.take(4).map(|batch| batch.unwrap().len()).collect::<Vec<_>>(), [8, 8, 4, 8]);
}

#[test]
fn workers_with_contiguous_parts_get_the_next_epoch_after_each_whole_pass() {
    let data = dataset(50);
    let mut sampler = Sampler::shuffled(&data, 1);
    let ordered = &data.ordered(&sampler, 3, 8).unwrap();
    assert!(ordered.get(5).unwrap_err().to_string().contains("turn its shuffle off"));
    assert!(ordered.get(50).is_err());
    for epoch in 0..3 {
        // A look at the first samples is no pass.
        ordered.get_many(&[0, 1]).unwrap();
        let got: Vec<usize> = std::thread::scope(|scope| {
            let workers = [0..24, 24..40, 40..50].map(|part| scope.spawn(|| ordered.get_many(&Vec::from_iter(part))));
            workers.into_iter().flat_map(|worker| worker.join().unwrap().unwrap()).map(|it| it.index()).collect()
        });
        sampler.set_epoch(epoch);
        assert_eq!(got, Vec::from_iter(sampler.indices()));
    }
}
