//! Keeps writes and queues that could not be committed in the cache directory, until a user recovers or discards them.

pub(super) mod entries;
pub(super) mod queue_mark;
pub(super) mod record;
pub(super) mod record_frame;
pub(super) mod store;

tokio::task_local! {
    /// Set during [`Client::recover`](crate::Client::recover). Its changes are never queued, and refused or lost
    /// queues do not stop them.
    pub(super) static RECOVERING: ();
}

pub(super) fn is_recovering() -> bool {
    RECOVERING.try_with(|()| ()).is_ok()
}
