//! The epoch of the README, on the files below `/samples` in the default cluster.

use torchfs_core::Client;
use torchfs_core::data::{Sampler, Source};

fn main() -> torchfs_core::Result<()> {
    let client = Client::builder().default_cache().connect_sync()?; // or `.connect().await`
    let data = client.dataset(Source::files("/samples"))?; // for images: Source::classes
    for batch in data.batches(&Sampler::shuffled(&data, 42), 32) {
        println!("{} files", batch?.len());
    }
    client.shutdown()
}
