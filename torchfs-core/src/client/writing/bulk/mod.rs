//! The steps that all writers of whole files share: [`Upload`](crate::Upload), `put`, `sync`, `unpack` and compaction.
//!
//! `room` refuses what cannot fit, `content` stores one stripe, `sender` the stripes of a stream, and `entries` gives stored
//! content a name. The callers choose the order of these steps, and how many run at a time.

mod content;
mod entries;
mod room;
mod sender;

pub use content::{ContentPart, WrittenContent, write_packed, write_part, write_parts};
pub use entries::{EntryCreation, ExistingPermissions, NameOccupant, create_entries, replace_entries};
pub use room::{ROOM_CHECK_BYTES_MIN, RoomNeed, STORAGE_CHECK_BYTES_MIN, StreamRoom, check_room, replaced_bytes};
pub use sender::StripeSender;
