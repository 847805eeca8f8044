//! Decompresses all streams of a file, also with the zeros that programs such as bsdtar write behind them.

use super::format::ArchiveFormat;
use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use std::io::{self, BufRead, Read};

/// The largest window that zstd(1) writes, with `--long=31`.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// The plain bytes of `input`.
///
/// # Errors
/// If a decoder cannot be made.
pub fn decompressed<'a, R: BufRead + 'a>(format: ArchiveFormat, input: R) -> io::Result<Box<dyn Read + 'a>> {
    let zstd_frame = |input: R| {
        let mut decoder = zstd::Decoder::with_buffer(input)?.single_frame();
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map(|()| decoder)
    };
    match format {
        ArchiveFormat::Gzip => padded(input, |input| Ok(GzDecoder::new(input)), GzDecoder::into_inner),
        ArchiveFormat::Bzip2 => padded(input, |input| Ok(BzDecoder::new(input)), BzDecoder::into_inner),
        ArchiveFormat::Zstd => padded(input, zstd_frame, zstd::Decoder::finish),
        // Padding is part of this format.
        ArchiveFormat::Xz => Ok(Box::new(lzma_rust2::XzReader::new(input, true))),
        _ => Ok(Box::new(input)),
    }
}

fn padded<'a, R: BufRead + 'a, D: Read + 'a>(
    input: R,
    begin: fn(R) -> io::Result<D>,
    end: fn(D) -> R,
) -> io::Result<Box<dyn Read + 'a>> {
    Ok(Box::new(PaddedStreams { decoder: Some(begin(input)?), begin, end }))
}

/// Gives each stream a decoder of its own.
struct PaddedStreams<R, D> {
    decoder: Option<D>,
    begin: fn(R) -> io::Result<D>,
    end: fn(D) -> R,
}

impl<R: BufRead, D: Read> Read for PaddedStreams<R, D> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let bytes = decoder.read(room)?;
            if bytes > 0 || room.is_empty() {
                return Ok(bytes);
            }
            let Some(mut input) = self.decoder.take().map(self.end) else { break };
            while input.fill_buf()?.first() == Some(&0) {
                input.consume(1);
            }
            if !input.fill_buf()?.is_empty() {
                self.decoder = Some((self.begin)(input)?);
            }
        }
        Ok(0)
    }
}
