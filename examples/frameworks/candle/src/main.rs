//! Trains a small network on Fashion-MNIST with candle. Started again, it continues from its last checkpoint.

use candle_core::{DType, Device, Module, Tensor};
use candle_nn::{Activation, Optimizer, SGD, VarBuilder, VarMap, linear, loss};
use std::io::{Cursor, Write};
use torchfs_core::ErrorKind;
use torchfs_core::cache::Cache;
use torchfs_core::data::{Sample, Sampler, SamplerState, Source};
use torchfs_core::sync::Client;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const PIXELS: usize = 28 * 28;
const EPOCHS: u64 = 2;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().collect();
    let [_, root, checkpoint, cache_dir, cache_bytes] = &arguments[..] else {
        return Err("usage: train-candle DATASET CHECKPOINT CACHE_DIR CACHE_BYTES".into());
    };
    let client = Client::builder().cache(Cache::builder(cache_dir).max_bytes(cache_bytes.parse()?)).connect_sync()?;
    let train = client.dataset(Source::classes(format!("{root}/train")).suffixes([".png"]))?;
    let mut sampler = Sampler::shuffled(&train, 42).epochs(EPOCHS);

    let mut weights = VarMap::new();
    let builder = VarBuilder::from_varmap(&weights, DType::F32, &Device::Cpu);
    let (hidden, output) =
        (linear(PIXELS, 32, builder.pp("hidden"))?, linear(32, train.classes().len(), builder.pp("output"))?);
    let model = candle_nn::seq().add(hidden).add(Activation::Relu).add(output);
    let mut optimizer = SGD::new(weights.all_vars(), 0.1)?;
    if let Some(state) = load(&client, checkpoint, &mut weights)? {
        println!("resumed in epoch {} after {} samples", state.epoch(), state.consumed());
        sampler.resume(state)?;
    }

    for (step, batch) in (1..).zip(train.batches(&sampler, 128)) {
        let batch = batch?;
        let (images, labels) = tensors(&batch)?;
        let loss = loss::cross_entropy(&model.forward(&images)?, &labels)?;
        optimizer.backward_step(&loss)?;
        if step % 100 == 0 || batch.ends_epoch() {
            save(&client, checkpoint, &weights, &batch.state())?;
            println!(
                "saved in epoch {} after {} samples, loss {:.3}",
                batch.epoch(),
                batch.state().consumed(),
                loss.to_scalar::<f32>()?
            );
        }
    }
    for epoch in client.as_async().epochs().unwrap_or_default().iter().filter(|row| row.epoch.is_some()) {
        println!("{} of {} samples were local before their turn", epoch.hits, epoch.opens);
    }

    let (test, mut correct) = (client.dataset(Source::classes(format!("{root}/test")))?, 0.0);
    for batch in test.batches(0..test.len(), 500) {
        let (images, labels) = tensors(&batch?)?;
        correct +=
            model.forward(&images)?.argmax(1)?.eq(&labels)?.to_dtype(DType::F32)?.sum_all()?.to_scalar::<f32>()?;
    }
    println!("accuracy {:.3}", correct / test.len() as f32);
    Ok(client.shutdown()?)
}

fn tensors(batch: &[Sample]) -> Result<(Tensor, Tensor)> {
    let mut pixels = vec![0; batch.len() * PIXELS];
    for (sample, image) in batch.iter().zip(pixels.chunks_mut(PIXELS)) {
        png::Decoder::new(Cursor::new(sample.bytes())).read_info()?.next_frame(image)?;
    }
    let images = (Tensor::from_vec(pixels, (batch.len(), PIXELS), &Device::Cpu)?.to_dtype(DType::F32)? / 255.0)?;
    Ok((images, Tensor::from_iter(batch.iter().filter_map(Sample::class).map(|class| class as u32), &Device::Cpu)?))
}

/// The weights and the position are one file, which is replaced in one step.
fn save(client: &Client, path: &str, weights: &VarMap, state: &SamplerState) -> Result<()> {
    let weights = weights.data().lock().expect("no holder panics");
    let metadata = [("sampler".to_owned(), serde_json::to_string(state)?)].into();
    let mut upload = client.upload(path)?;
    upload
        .write_all(&safetensors::serialize(weights.iter().map(|(name, it)| (name, it.as_tensor())), Some(metadata))?)?;
    upload.commit()?;
    Ok(())
}

fn load(client: &Client, path: &str, weights: &mut VarMap) -> Result<Option<SamplerState>> {
    let bytes = match client.read_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    weights.set(candle_core::safetensors::load_buffer(&bytes, &Device::Cpu)?.iter())?;
    let (_, header) = safetensors::SafeTensors::read_metadata(&bytes)?;
    let state = header.metadata().as_ref().and_then(|it| it.get("sampler")).ok_or("the checkpoint has no position")?;
    Ok(Some(serde_json::from_str(state)?))
}
