//! How a test says that this machine cannot run it.

/// Prints why the test ends early. The caller then returns.
///
/// # Panics
/// If `TORCHFS_REQUIRE_ALL` is set, as in `.ci/run`.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var_os("TORCHFS_REQUIRE_ALL").is_none(), "TORCHFS_REQUIRE_ALL forbids this skip: {reason}");
    println!("skipped: {reason}");
}
