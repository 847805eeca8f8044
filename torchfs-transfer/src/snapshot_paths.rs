//! Relates paths to snapshots: which snapshots lie below a path, and which path is that of a source.

use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};

/// The part of `path` below `directory`, which is empty for the directory itself. Both are [real](Client::real_path).
pub fn part_below<'a>(directory: &[u8], path: &'a [u8]) -> Option<&'a [u8]> {
    let rest = path.strip_prefix(directory)?;
    if rest.is_empty() || directory == b"/" { Some(rest) } else { rest.strip_prefix(b"/") }
}

/// Splits `/data@v3` into the source `/data` and the label. The source of `/@v3` is the root.
pub fn split_label(snapshot: &[u8]) -> Option<(RemotePath, &[u8])> {
    let at = snapshot.iter().rposition(|&byte| byte == b'@')?;
    let label = &snapshot[at + 1..];
    (!label.contains(&b'/')).then(|| (RemotePath::new(&snapshot[..at]), label))
}

/// The live directory that corresponds to a snapshot or a directory in it: `/data/train` for `/data@v3/train`. `None`
/// if the path is in no snapshot.
pub async fn live_path(client: &Client, path: &RemotePath) -> Result<Option<RemotePath>> {
    let Some(snapshot) = client.snapshot_info(path.bytes()).await? else { return Ok(None) };
    let real = client.real_path(path).await?;
    match (split_label(&snapshot.path), part_below(&snapshot.path, real.bytes())) {
        (Some((source, _)), Some([])) => Ok(Some(source)),
        (Some((source, _)), Some(rest)) => Ok(Some(source.join(rest))),
        _ => Err(Error::new(ErrorKind::Conflict, format!("{path}: a directory above it was moved meanwhile"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_follows_the_last_at_sign_of_the_last_name() {
        for (snapshot, source, label) in
            [("/data@v3", "/data", "v3"), ("/a@b/c@d@3", "/a@b/c@d", "3"), ("/@x", "/", "x")]
        {
            let (found, found_label) = split_label(snapshot.as_bytes()).expect(snapshot);
            assert_eq!((found.bytes(), found_label), (source.as_bytes(), label.as_bytes()));
        }
        assert!(split_label(b"/data").is_none() && split_label(b"/data@v3/train").is_none());
    }

    #[test]
    fn a_snapshot_is_beside_its_source() {
        assert_eq!(part_below(b"/data", b"/data@v3"), None);
        assert_eq!(part_below(b"/", b"/data@v3"), Some(&b"data@v3"[..]));
        assert_eq!(part_below(b"/data", b"/data/a@v3"), Some(&b"a@v3"[..]));
    }
}
