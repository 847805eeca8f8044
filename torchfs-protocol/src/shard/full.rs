//! The error messages for full disks, shared by nodes, the metadata leader and clients. They name the nodes, how full
//! each is, and what to do.

use crate::error::{Error, ErrorKind};
use crate::ids::NodeId;

/// Maximum number of nodes in a message. With more, it gives their number.
const NAMED_MAX: usize = 6;

/// Nodes and clients cannot tell whether files or snapshots take the space.
const ADVICE: &str = "free space or add a storage node: 'torchfs df' shows what files and snapshots take";

/// The error of a node without space for a shard.
pub fn node_is_full(used_bytes: u64, capacity_bytes: u64) -> Error {
    if capacity_bytes == 0 {
        return Error::new(ErrorKind::NoSpace, "accepts no writes, see its log");
    }
    let mebibytes = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    let (used, capacity) = (mebibytes(used_bytes), mebibytes(capacity_bytes));
    Error::new(ErrorKind::NoSpace, format!("full, {used:.1} of {capacity:.1} MiB used"))
}

/// The leader's answer to a write that should wait for space. Clients recognise it by its text, which therefore never
/// changes.
pub fn space_is_being_freed() -> Error {
    Error::busy("the storage nodes are full, and the space of deleted files is being freed")
}

/// The error for a stripe without space: why each node has not stored a shard.
pub fn no_space(nodes: impl IntoIterator<Item = (NodeId, Error)>) -> Error {
    let each: Vec<String> = nodes.into_iter().map(|(node, error)| format!("storage node {node}: {error}")).collect();
    let more = each.len().saturating_sub(NAMED_MAX);
    let mut text = each.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join("; ");
    if more > 0 {
        text += &format!("; and {more} more");
    }
    Error::new(ErrorKind::NoSpace, format!("no space: {text}; {ADVICE}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn which_nodes_how_full_and_what_to_do() {
        let node = |id| (NodeId(id), node_is_full((10 << 20) - 1000, 10 << 20));
        let error = no_space([node(1), (NodeId(2), Error::new(ErrorKind::Unavailable, "refused the connection"))]);
        assert_eq!(error.kind(), ErrorKind::NoSpace);
        assert_eq!(
            error.to_string(),
            "no space: storage node 1: full, 10.0 of 10.0 MiB used; storage node 2: refused the connection; \
             free space or add a storage node: 'torchfs df' shows what files and snapshots take"
        );
        let many = no_space((1..=100).map(node)).to_string();
        assert!(many.contains("storage node 6:") && many.contains("; and 94 more;"), "{many}");
    }
}
