//! Keeps the memory of a mount's requests and replies resident, so that a kill of the server fails no call.
//!
//! Linux cannot fault in a page for a process that is being killed. If it needs one to copy a request or a reply, it ends
//! the request with EIO, and does not resend it to the next server. Only zeroed allocations have pages that nothing has
//! written to: fuser's buffers for requests, to which it gives no other access, and the holes of sparse files.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use torchfs_fuse::MESSAGE_BYTES_MAX;

const PAGE_BYTES_MIN: usize = 4096;

#[global_allocator]
static ALLOCATOR: ResidentAllocator = ResidentAllocator { is_enabled: AtomicBool::new(false) };

/// The allocator of the system. It can fault in the start of zeroed allocations.
struct ResidentAllocator {
    is_enabled: AtomicBool,
}

/// Applies to later allocations.
pub fn fault_in_zeroed_memory() {
    ALLOCATOR.is_enabled.store(true, Relaxed);
}

#[expect(unsafe_code, reason = "an allocator is unsafe to implement")]
// SAFETY: each method passes its arguments to `System`, whose contract is the same, and returns its result.
unsafe impl GlobalAlloc for ResidentAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, start: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { System.dealloc(start, layout) }
    }

    unsafe fn realloc(&self, start: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // SAFETY: see above.
        unsafe { System.realloc(start, layout, bytes) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: see above.
        let start = unsafe { System.alloc_zeroed(layout) };
        if !start.is_null() && self.is_enabled.load(Relaxed) {
            let last = layout.size().min(MESSAGE_BYTES_MAX) - 1;
            for offset in (0..last).step_by(PAGE_BYTES_MIN).chain([last]) {
                // SAFETY: the offset is within the allocation, which is never empty. The byte stays zero.
                unsafe { start.add(offset).write_volatile(0) };
            }
        }
        start
    }
}
