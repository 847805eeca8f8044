//! Sequences of tokens, and rows of `.npy` files. `one_job` compares them with NumPy's files and Python's samples.

use super::datasets::read;
use super::snapshots::start;
use crate::data::{Source, TokenLayout};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn npy(descr: &str, fortran_order: &str, shape: &str, content: &[u8]) -> Vec<u8> {
    let header = format!("{{'descr': {descr}, 'fortran_order': {fortran_order}, 'shape': {shape}, }}  \n");
    [b"\x93NUMPY\x01\0", &(header.len() as u16).to_le_bytes()[..], header.as_bytes(), content].concat()
}

fn llmc(tokens: usize, content: &[u8]) -> Vec<u8> {
    [[20240520, 1, tokens as u32].map(u32::to_le_bytes).as_flattened(), &[0; 1012], content].concat()
}

#[tokio::test]
async fn each_format_gives_the_windows_of_its_tokens() {
    let (_rig, client) = start().await;
    let mut random = StdRng::seed_from_u64(3);
    for case in 0..20 {
        let length = random.random_range(1..9);
        let stride = random.random_range(1..12);
        let mut layout = TokenLayout::new(length).stride(stride);
        let mut expected = Vec::new();
        client.mkdir(format!("/{case}")).await.unwrap();
        for (file, count) in [random.random_range(0..60), 0, random.random_range(8..60)].into_iter().enumerate() {
            let tokens = Vec::from_iter((0..count).map(|_| random.random::<u16>()));
            expected.extend(tokens.windows(length).step_by(stride).map(<[u16]>::to_vec));
            let narrow = Vec::from_iter(tokens.iter().flat_map(|token| token.to_le_bytes()));
            let wide = Vec::from_iter(tokens.iter().flat_map(|&token| i64::from(token).to_be_bytes()));
            let content = match case % 4 {
                0 => npy("'>i8'", "False", &format!("({count},)"), &wide),
                1 => llmc(count, &narrow),
                2 => {
                    layout = layout.dtype("uint16").header_bytes(3);
                    [b"abc", &narrow[..]].concat()
                }
                _ => {
                    client
                        .write_file(format!("/{case}/{file}.idx"), "MMIDIDX\0\0\x01\0\0\0\0\0\0\0\x08")
                        .await
                        .unwrap();
                    narrow
                }
            };
            client.write_file(format!("/{case}/{file}.bin"), content).await.unwrap();
        }
        let data = client.dataset(Source::tokens(format!("/{case}"), layout)).await.unwrap();
        let batches = read(&data, 0..data.len(), 7).await;
        assert_eq!(Vec::from_iter(batches.iter().flatten().map(|sample| sample.tokens::<u16>().unwrap())), expected);
    }
}

#[tokio::test]
async fn a_row_has_its_type_and_shape() {
    let (_rig, client) = start().await;
    client.write_file("/a.npy", npy("'|i1'", "False", "(2L, 1L, 2L)", &[1, 2, 3, 255])).await.unwrap();
    let row = client.dataset(Source::npy_rows("/*.npy")).await.unwrap().get(1).await.unwrap();
    assert_eq!((row.dtype(), row.shape()), (Some("|i1"), Some(&[1, 2][..])));
    assert_eq!(row.tokens::<i64>().unwrap(), [3, -1]);
    assert_eq!(row.tokens::<u32>().unwrap_err().to_string(), "/a.npy: -1 is no u32");
}

#[tokio::test]
async fn a_file_that_would_give_wrong_numbers_is_refused() {
    let (_rig, client) = start().await;
    let tokens = |dtype| Source::tokens("/f", TokenLayout::new(2).dtype(dtype));
    for (content, source, cause) in [
        (vec![1; 8], Source::tokens("/f", TokenLayout::new(2)), "set TokenLayout::dtype"),
        (vec![1; 8], tokens("u16"), "no NumPy type"),
        (vec![1; 7], tokens("uint16"), "whole tokens"),
        (vec![1; 2], tokens("uint16"), "shorter than one sequence"),
        (b"PK\x03\x04data".to_vec(), tokens("uint16"), "zip archive"),
        (llmc(4, &[1; 6]), tokens("uint16"), "llm.c describes 1032"),
        (llmc(4, &[1; 8]), tokens("int32"), "holds <u2, not <i4"),
        (npy("'<u2'", "False", "(5,)", &[1; 8]), tokens("uint16"), "its array needs"),
        (npy("'<u2'", "False", "(4,)", &[1; 8]).repeat(2), tokens("uint16"), "a further .npy header"),
        (npy("'<u2'", "True", "(2, 2)", &[1; 8]), Source::npy_rows("/f"), "Fortran"),
        (npy("[('a', '<u2')]", "False", "(4,)", &[1; 8]), Source::npy_rows("/f"), "fields"),
        (npy("'<u2'", "False", "()", &[1; 2]), Source::npy_rows("/f"), "single value"),
        (npy("'<u2'", "False", "(-1,)", &[]), Source::npy_rows("/f"), "damaged"),
    ] {
        client.write_file("/f", content).await.unwrap();
        let error = client.dataset(source).await.unwrap_err().to_string();
        assert!(error.starts_with("/f: ") && error.contains(cause), "{error}");
    }
}
