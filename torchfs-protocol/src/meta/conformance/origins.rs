//! Files whose content is at an origin.

use super::{Case, ROOT, inode, lay, name, refused};
use crate::error::ErrorKind;
use crate::layout::Extent;
use crate::meta::{
    ContentChange, DeferredOp, IfExists, MetaOp, NewKind, OriginId, OriginObject, OriginObjectId, OriginRecord,
    XattrName,
};
use std::collections::{BTreeMap, BTreeSet};

fn tag() -> XattrName {
    XattrName::new("user.etag").expect("a name")
}

fn create(text: &str, object: &OriginObject) -> MetaOp {
    let (inode, if_exists) = (inode(NewKind::File), IfExists::Replace);
    let xattr = Some((tag(), object.key.clone().into_bytes()));
    DeferredOp::CreateLazy { parent: ROOT, name: name(text), inode, if_exists, object: object.clone(), xattr }.into()
}

impl Case {
    async fn origin(&self) -> OriginId {
        self.meta.create_origin(OriginRecord::new("s3://bucket/train", "region=eu")).await.expect("creates")
    }

    async fn objects_in(&self, extents: &[Extent]) -> BTreeMap<OriginObjectId, OriginObject> {
        let ids: BTreeSet<_> = extents.iter().filter_map(|extent| OriginObjectId::of(extent.stripe)).collect();
        self.meta.origin_objects(&ids).await.expect("reads")
    }

    /// The files and bytes that are only at origins.
    async fn only_at_origins(&self) -> (u64, u128) {
        let totals = self.meta.origin_totals().await.expect("counts");
        (totals.files, totals.bytes)
    }
}

pub(super) async fn filling(case: Case) {
    let unknown = OriginObject::new(OriginId(1), "a", 1000);
    refused(case.meta.apply(create("a", &unknown)).await, ErrorKind::NotFound);
    let origin = case.origin().await;
    assert_eq!(case.origin().await, origin);
    assert_eq!(case.meta.origin(origin).await.expect("exists").options, "region=eu");

    let object = OriginObject { etag: Some("\"1\"".to_owned()), ..OriginObject::new(origin, "a", 1000) };
    let attr = case.meta.apply_for_attr(create("a", &object)).await.expect("creates");
    assert_eq!((attr.size, attr.allocated), (1000, 1000));
    let (ino, (opened, lazy)) = (attr.ino, case.meta.open(attr.ino).await.expect("opens"));
    assert_eq!((&opened, &lazy.stripes), (&attr, &Vec::new()));
    assert_eq!(Vec::from_iter(case.objects_in(&lazy.extents).await.into_values()), [object]);
    assert_eq!(case.only_at_origins().await, (1, 1000));

    let copy = ContentChange { extents: lazy.extents.clone(), ..ContentChange::nothing() };
    refused(case.meta.commit(case.file(ROOT, "copy").await, copy).await, ErrorKind::InvalidInput);

    for (offset, len, left) in [(0, 400, (1, 600)), (400, 600, (0, 0))] {
        let change = lay(&case.stripe(len.into()).await, offset, len);
        case.meta.apply_for_done(MetaOp::MoveExtents { ino, version: attr.version, change }).await.expect("fills");
        assert_eq!(case.only_at_origins().await, left);
        assert_eq!(case.objects_in(&lazy.extents).await.len() as u64, left.0);
    }
    assert_eq!(case.attr(ino).await, attr);
    assert_eq!(case.meta.xattr(ino, tag()).await.expect("stays"), b"a");
}

pub(super) async fn versions(case: Case) {
    let origin = case.origin().await;
    let (old, new) = (OriginObject::new(origin, "old", 5 << 40), OriginObject::new(origin, "new", 7));
    let ino = case.meta.apply_for_attr(create("a", &old)).await.expect("creates").ino;
    assert_eq!(case.only_at_origins().await, (1, 5 << 40));
    case.meta.apply(create("a", &new)).await.expect("replaces");
    assert_eq!(case.only_at_origins().await, (1, 7));
    assert_eq!(case.meta.retained_totals().await.expect("counts").bytes, 0, "the old content takes no space");

    let version = case.meta.versions(ino, None, None).await.expect("lists").versions[0].attr.ino;
    let restore = MetaOp::RestoreVersion { version, parent: ROOT, name: name("b"), may_replace: false };
    case.meta.apply(restore).await.expect("restores");
    case.meta.unlink(ROOT, name("a")).await.expect("unlinks");
    assert_eq!(case.only_at_origins().await, (1, 5 << 40));
    for (ino, object) in [(version, old), (ino, new)] {
        let extents = case.meta.open(ino).await.expect("opens").1.extents;
        assert_eq!(Vec::from_iter(case.objects_in(&extents).await.into_values()), [object]);
    }
}

pub(super) async fn many(case: Case) {
    let origin = case.origin().await;
    let objects: Vec<_> = (0..600).map(|size| OriginObject::new(origin, format!("{size:03}"), size)).collect();
    let answers = case.meta.batch(objects.iter().map(|object| create(&object.key, object)).collect()).await;
    assert!(answers.expect("applies").iter().all(Result::is_ok));
    let listing = case.meta.list_with_extents(ROOT, None, 4096).await.expect("lists");
    let extents: Vec<Extent> = listing.entries.into_iter().flat_map(|entry| entry.extents).collect();
    // The empty object needs no record.
    assert_eq!(Vec::from_iter(case.objects_in(&extents).await.into_values()), objects[1..]);
    assert_eq!(case.only_at_origins().await, (599, 599 * 300));
}
