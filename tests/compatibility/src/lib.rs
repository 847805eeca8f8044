//! Uses every public item of the release d3f96c7, so this crate compiles only while programs of that release do.
//! `README.md` describes the other checks of this directory.

#![allow(warnings, clippy::all, reason = "the code is generated, and never runs")]

include!("../d3f96c7/rust.rs");
