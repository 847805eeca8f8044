//! Uses every public item of each release, so this crate compiles only while programs of those releases do.
//! `README.md` describes the other checks of this directory.

#![allow(warnings, clippy::all, reason = "the code is generated, and never runs")]

mod release_0_1 {
    include!("../d3f96c7/rust.rs");
}

mod release_0_2 {
    include!("../babc8cd3/rust.rs");
}

mod release_0_3 {
    include!("../8caee39a/rust.rs");
}

mod release_0_4 {
    include!("../5e6ab2dd/rust.rs");
}

mod release_0_5 {
    include!("../35e6f473/rust.rs");
}

mod release_0_6 {
    include!("../78fa5d87/rust.rs");
}
