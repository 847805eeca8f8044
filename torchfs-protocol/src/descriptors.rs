//! The limit of this process on open files and sockets (`RLIMIT_NOFILE`). Each part that keeps many takes a share of it.

use crate::error::{IoContext, Result};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// More than any node or mount needs. Some containers permit a billion, and child processes would inherit that.
const LIMIT_MAX: u64 = 1 << 20;

/// How many descriptors this process may have open now.
pub fn limit() -> usize {
    getrlimit(Resource::Nofile).current.map_or(LIMIT_MAX, |soft| soft.min(LIMIT_MAX)) as usize
}

/// Raises the soft limit to the hard one. Call it before nodes and mounts start. Shells and systemd set a soft limit of
/// 1,024 for programs that use select(2), which fails with higher descriptors.
pub fn raise_limit() -> Result<()> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(LIMIT_MAX, |hard| hard.min(LIMIT_MAX));
    if current.is_none_or(|soft| soft >= wanted) {
        return Ok(());
    }
    setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum }).io(|| "raise the limit on open files")
}
