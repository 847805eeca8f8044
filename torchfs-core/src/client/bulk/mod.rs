//! The steps that all writers of whole files share: [`Upload`](crate::Upload), `put`, `sync`, `unpack` and compaction.
//!
//! `room` refuses what cannot fit, `writing::content` stores one stripe, and `sender` the stripes of a stream. `entries`
//! gives stored content a name. The callers choose the order of these steps, and how many run at a time.

mod entries;
pub(super) mod retention;
mod room;
mod sender;

pub use super::writing::content::{ContentPart, WrittenContent, write_packed, write_part, write_parts};
pub use entries::{EntryCreation, ExistingPermissions, NameOccupant, create_entries, replace_entries};
pub use room::{ROOM_CHECK_BYTES_MIN, RoomNeed, STORAGE_CHECK_BYTES_MIN, StreamRoom, check_room, replaced_bytes};
pub use sender::StripeSender;
