//! The file system of a mount, without types of the kernel interface: [`Volume`](volume::Volume) has its operations,
//! and [`KernelCache`](kernel_cache::KernelCache) tracks what the kernel caches.
//!
//! It reaches the kernel only through [`KernelNotifier`](kernel_cache::KernelNotifier), so tests run without a kernel.

pub mod block_size;
pub mod caller;
pub mod handles;
pub mod job;
pub mod kernel_cache;
pub mod kernel_release;
mod late_client;
mod new_token;
mod preload_trial;
pub mod read_only_watcher;
pub mod signals;
pub mod special;
pub mod volume;
pub mod watcher;
