//! Has no code. Cargo resolves features for the selected packages only, so `cargo test -p X` would compile again what
//! `./test` has compiled with other features. As a dev-dependency of each crate, this one selects all libraries.
//!
//! `.ci/compiled_once.py` fails if a library or a feature is missing here.
