//! Uses every item of the release's API, so this crate compiles only while programs of that release do.
//! `README.md` describes the other checks of this directory.

#![allow(warnings, clippy::all, reason = "the code is generated, and never runs")]

mod release_0_7 {
    include!("../ced2baa1/rust.rs");
}

mod manual_0_7 {
    include!("../ced2baa1/manual.rs");
}
