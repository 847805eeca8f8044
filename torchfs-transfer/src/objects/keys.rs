//! What servers do to keys.

/// Whether a server may store or list a key under another name. SeaweedFS and Azure turn `\` into `/`, Azure drops a final
/// dot, and the others have a meaning for SeaweedFS or MinIO.
pub fn may_be_rewritten(key: &str) -> bool {
    let is_reserved = |name: &str| {
        name.ends_with('.') || name.ends_with(".versions") || name.ends_with("__XLDIR__") || name == ".uploads"
    };
    key.contains('\\') || key.contains(char::is_control) || key.split('/').any(is_reserved)
}

/// The parts of a key before each of its slashes.
pub fn directories_of(key: &str) -> impl Iterator<Item = &str> {
    key.match_indices('/').map(|(slash, _)| &key[..slash])
}
