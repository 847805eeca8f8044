//! The format levels at which this release serves clients. Only the state machine knows the lower ones.

/// The highest format level that this release supports. Each release that changes the log's content, or the effect of
/// applying it, takes the next level. A level is used only once every metadata node supports it.
pub const FORMAT_LEVEL: u32 = FORMAT_LEVEL_14;

/// The format level of everything that 0.8 adds.
pub const FORMAT_LEVEL_14: u32 = 14;

/// The lowest format level at which a leader serves clients. It is that of 0.7.
pub const FORMAT_LEVEL_MIN: u32 = 13;
