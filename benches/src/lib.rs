//! Benchmarks: see `README.md` and the programs in `benches/`.

pub mod meta_cluster;
