//! Limits for glibc, so that freed memory returns to the system. This program allocates and frees buffers of many MiB
//! on many threads. By default, glibc keeps them: a mount that used 65 MiB held 300 MiB, which may exceed the limit of
//! a container.

use crate::args::{AgentAction, AgentArgs, CliCommand, MemorySize};
use std::thread::available_parallelism;
use torchfs_core::{MemoryBudget, MemoryUse};

/// A metadata node has a heap for two cores, up to this number.
const META_HEAPS_MAX: u64 = 8;

/// What a heap keeps: its free end, and as much in gaps.
const HEAP_BYTES: u64 = 8 << 20;

/// Allocations of at least this size (whole stripes) are mapped separately and unmapped when freed. Shards stay below:
/// clearing their pages each time costs more than it saves.
#[cfg(target_env = "gnu")]
const OWN_BYTES_MIN: libc::c_int = 8 << 20;

/// Maximum free memory at the end of a heap.
#[cfg(target_env = "gnu")]
const KEPT_BYTES_MAX: libc::c_int = 4 << 20;

/// Sets the limits. Other C libraries return memory by themselves.
pub fn return_freed_memory() {
    #[cfg(target_env = "gnu")]
    #[expect(unsafe_code, reason = "mallopt only sets numbers that malloc reads, and nothing else runs yet")]
    // SAFETY: mallopt(3) takes two integers and no pointers. It is called first in `main`, before other threads exist.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, OWN_BYTES_MIN);
        libc::mallopt(libc::M_TRIM_THRESHOLD, KEPT_BYTES_MAX);
    }
}

/// Makes threads share heaps, of which there are by default eight for each core: in a mount, agent or gateway with a tight
/// budget, and in a metadata node. Its caches move from heap to heap, and leave each one at its peak.
pub fn limit_heaps(command: &CliCommand) {
    let within =
        |budget: MemoryBudget| budget.is_tight().then(|| budget.share_bytes(MemoryUse::Allocator) / HEAP_BYTES);
    #[cfg_attr(not(target_env = "gnu"), expect(unused_variables, reason = "only glibc has many heaps"))]
    let heaps = match command {
        CliCommand::Mount(args) => within(MemorySize::budget(args.memory())),
        CliCommand::Agent(AgentArgs { action: Some(AgentAction::Run { options, .. }) }) => {
            within(options.memory_budget())
        }
        CliCommand::S3(args) => within(args.memory_budget()),
        CliCommand::Meta(_) => {
            available_parallelism().ok().map(|cores| (cores.get() as u64).div_ceil(2).min(META_HEAPS_MAX))
        }
        _ => None,
    };
    #[cfg(target_env = "gnu")]
    if let Some(heaps) = heaps {
        #[expect(unsafe_code, reason = "mallopt only sets a number that malloc reads, and nothing else runs yet")]
        // SAFETY: mallopt(3) takes two integers and no pointers. `main` calls this before other threads exist.
        unsafe {
            libc::mallopt(libc::M_ARENA_MAX, heaps as libc::c_int);
        }
    }
}
