//! The format levels of this release. Those of single features stand beside the features.

/// The highest format level that this release supports. Each change of the log's content, or of the effect of applying
/// it, takes the next level. A level is used only once every metadata node supports it.
pub const FORMAT_LEVEL: u32 = 14;

/// The format level of everything that release 0.4 adds.
#[doc(hidden)]
pub const FORMAT_LEVEL_0_4: u32 = 10;

/// The format level of everything that release 0.5 adds.
#[doc(hidden)]
pub const FORMAT_LEVEL_0_5: u32 = 11;

/// The format level of everything that release 0.6 adds.
#[doc(hidden)]
pub const FORMAT_LEVEL_0_6: u32 = 12;

/// The format level of everything that release 0.7 adds.
#[doc(hidden)]
pub const FORMAT_LEVEL_0_7: u32 = 13;

/// The format level of everything that release 0.8 adds.
#[doc(hidden)]
pub const FORMAT_LEVEL_0_8: u32 = 14;
