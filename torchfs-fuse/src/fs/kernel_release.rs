//! [`KernelRelease`]: which features of FUSE the mount may use.

use torchfs_core::{Error, ErrorKind, Result};

/// The environment variable that makes a mount behave as on an older Linux, such as `5.15`.
const ASSUMED_VARIABLE: &str = "TORCHFS_ASSUME_LINUX";

/// A release of Linux: its first two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KernelRelease(u32, u32);

impl KernelRelease {
    /// The first that can map files which were opened for direct I/O (FUSE_DIRECT_IO_ALLOW_MMAP).
    pub const DIRECT_MAPPINGS: KernelRelease = KernelRelease(6, 6);

    /// The first that can send requests again (FUSE_NOTIFY_RESEND).
    const RESEND: KernelRelease = KernelRelease(6, 9);

    /// The first that can invalidate all names at once (FUSE_NOTIFY_INC_EPOCH). This is necessary when too many names
    /// changed to list them.
    pub const NAME_EPOCHS: KernelRelease = KernelRelease(6, 16);

    /// The release that runs, or the older one that the environment names.
    /// Fails with `InvalidInput` if the environment variable names no release.
    pub fn current() -> Result<KernelRelease> {
        let running = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let running = KernelRelease::parse(&running).unwrap_or(KernelRelease(0, 0));
        let Some(assumed) = std::env::var_os(ASSUMED_VARIABLE).filter(|text| !text.is_empty()) else {
            return Ok(running);
        };
        let message = || format!("{ASSUMED_VARIABLE} is {assumed:?}: expected a release of Linux, such as 5.15");
        let parsed = assumed.to_str().and_then(KernelRelease::parse);
        Ok(running.min(parsed.ok_or_else(|| Error::new(ErrorKind::InvalidInput, message()))?))
    }

    /// Whether the environment names a release that cannot resend. Otherwise the kernel's offer decides, whatever its number.
    pub fn is_assumed_not_to_resend() -> bool {
        let assumed = std::env::var(ASSUMED_VARIABLE).ok().and_then(|text| KernelRelease::parse(&text));
        assumed.is_some_and(|release| release < KernelRelease::RESEND)
    }

    fn parse(text: &str) -> Option<KernelRelease> {
        let mut numbers = text.trim().split(|character: char| !character.is_ascii_digit()).map(str::parse);
        Some(KernelRelease(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_first_two_numbers() {
        let has_epochs = |text| KernelRelease::parse(text).map(|release| release >= KernelRelease::NAME_EPOCHS);
        assert_eq!(
            ["5.15.0-91-generic\n", "6.8", "6.16-rc1", "7.0.1"].map(has_epochs),
            [false, false, true, true].map(Some)
        );
        assert_eq!(["", "6", "old"].map(has_epochs), [None; 3]);
    }
}
