//! The field `state_ids`: the ids by which saved sampler states name a snapshot.

/// The id that a new state names, and then the others that a resume accepts. The order of `originals` is that of
/// `Client::snapshot_originals`.
pub fn state_ids(id: &str, originals: &[String]) -> Vec<String> {
    originals.iter().rev().cloned().chain([id.to_owned()]).collect()
}
