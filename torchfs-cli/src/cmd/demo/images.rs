//! Generates a labelled image tree: `CLASS/NNNN.png` and `labels.csv`. The seed is fixed, so it is always the same.

use crate::exit::{CommandError, CommandResult, Exit};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::path::Path;
use std::{fs, io};
use tokio_util::sync::CancellationToken;
use torchfs_core::IoContext;

const SEED: u64 = 20_260_101;
const IMAGES_PER_CLASS: usize = 200;

/// The shape of each class: a function of a point in -1..1 around the centre.
const CLASSES: [(&str, ShapeFn); 10] = [
    ("circle", |x, y| x.hypot(y) < 0.7),
    ("cross", |x, y| x.abs() < 0.2 || y.abs() < 0.2),
    ("diamond", |x, y| x.abs() + y.abs() < 0.8),
    ("grid", |x, y| (x * 4.0).fract().abs() < 0.25 || (y * 4.0).fract().abs() < 0.25),
    ("heart", |x, y| (x * x + y * y - 0.4).powi(3) + x * x * y.powi(3) < 0.0),
    ("ring", |x, y| (0.45..0.75).contains(&x.hypot(y))),
    ("square", |x, y| x.abs().max(y.abs()) < 0.6),
    ("stripes", |x, _| (x * 3.0).fract().abs() < 0.5),
    ("triangle", |x, y| y < 0.6 && y > 2.0 * x.abs() - 0.8),
    ("wave", |x, y| (y - 0.4 * (x * 6.0).sin()).abs() < 0.2),
];

type ShapeFn = fn(f32, f32) -> bool;

/// Writes the tree to `root`, which is created.
pub fn make(root: &Path, stop: &CancellationToken) -> CommandResult {
    let mut random = StdRng::seed_from_u64(SEED);
    let mut labels = String::from("path,label\n");
    for (class, shape) in CLASSES {
        let directory = root.join(class);
        fs::create_dir_all(&directory).io(|| format!("create {}", directory.display()))?;
        for number in 0..IMAGES_PER_CLASS {
            if stop.is_cancelled() {
                return Err(CommandError::silent(Exit::Interrupted));
            }
            let name = format!("{number:04}.png");
            let path = directory.join(&name);
            draw(shape, &mut random)
                .and_then(|image| fs::write(&path, image))
                .io(|| format!("write {}", path.display()))?;
            labels.push_str(&format!("{class}/{name},{class}\n"));
        }
    }
    Ok(fs::write(root.join("labels.csv"), labels).io(|| "write labels.csv")?)
}

/// Draws a shape with random position, rotation, scale and colours, and adds noise. The PNG has 7 to 38 KB.
fn draw(shape: ShapeFn, random: &mut StdRng) -> io::Result<Vec<u8>> {
    let (width, height): (u32, u32) = (random.random_range(48..=112), random.random_range(48..=112));
    let (sin, cos) = random.random_range(0.0..std::f32::consts::TAU).sin_cos();
    let (scale, dx, dy) =
        (random.random_range(0.8..1.4), random.random_range(-0.2..0.2), random.random_range(-0.2..0.2));
    let (front, back): ([u8; 3], [u8; 3]) = (random.random(), random.random());
    let mut pixels = Vec::with_capacity((width * height * 3) as usize);
    for row in 0..height {
        for column in 0..width {
            let x = (column as f32 / width as f32 * 2.0 - 1.0 - dx) * scale;
            let y = (row as f32 / height as f32 * 2.0 - 1.0 - dy) * scale;
            let inside = shape(x * cos - y * sin, x * sin + y * cos);
            let noise: [u8; 3] = random.random();
            let colour = if inside { front } else { back };
            pixels.extend(colour.iter().zip(noise).map(|(colour, noise)| colour / 4 * 3 + noise / 4));
        }
    }
    let mut image = Vec::new();
    let mut encoder = png::Encoder::new(&mut image, width, height);
    encoder.set_color(png::ColorType::Rgb);
    // Noise does not get smaller, and the attempt takes long.
    encoder.set_compression(png::Compression::NoCompression);
    let mut writer = encoder.write_header()?;
    writer.write_image_data(&pixels)?;
    writer.finish()?;
    Ok(image)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_generate_equal_images() {
        let draw_first = || draw(CLASSES[0].1, &mut StdRng::seed_from_u64(7)).expect("encodes");
        assert_eq!(draw_first(), draw_first());
        assert_ne!(draw_first(), draw(CLASSES[0].1, &mut StdRng::seed_from_u64(8)).expect("encodes"));
    }

    #[test]
    fn every_class_has_foreground_and_background() {
        for (class, shape) in CLASSES {
            let points = (0..400).map(|at| (at % 20, at / 20));
            let inside = points.filter(|&(x, y)| shape(x as f32 / 10.0 - 0.95, y as f32 / 10.0 - 0.95)).count();
            assert!((20..380).contains(&inside), "{class}: {inside} of 400");
        }
    }
}
