//! Creates files whose content is an object at an origin, and reverts them to it.

use super::dir::{self, EntryLocation};
use super::inode::{self, edit_counters};
use super::levels::FORMAT_LEVEL_SCOPES;
use super::record::ObjectRecord;
use super::tx::{Tx, TxResult, fail};
use super::{EntryTimes, content, extent, keys, origin, xattr};
use torchfs_protocol::meta::publish::REVERTED_ATTRIBUTE;
use torchfs_protocol::meta::{Attr, IfExists, NewInode, NewKind, OriginObject, OriginObjectId, XattrMode, XattrName};
use torchfs_protocol::{ErrorKind, InodeId, Version};

/// See [`DeferredOp::CreateLazy`](torchfs_protocol::meta::DeferredOp::CreateLazy).
pub(super) fn create(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    location: EntryLocation<'_>,
    new: &NewInode,
    if_exists: IfExists,
    object: &OriginObject,
    attribute: Option<&(XattrName, Vec<u8>)>,
) -> TxResult<Attr> {
    object.check()?;
    origin::get(tx, object.origin)?;
    if new.kind != NewKind::File {
        return fail(ErrorKind::InvalidInput, "only a regular file can have content");
    }
    if if_exists == IfExists::Keep && inode::entry(tx, location)?.is_some() {
        return dir::create(tx, times, location, new, if_exists, None);
    }
    // The numbers of stripes are not reused even after a restore, so clients can cache objects by their id.
    let (id, next_inode) = edit_counters(tx, |counters| {
        counters.next_stripe.0 += 1;
        (OriginObjectId(counters.next_stripe.0 - 1), counters.next_inode)
    })?;
    let content = object.content(id);
    if !content.extents.is_empty() {
        tx.put(keys::object(id), &ObjectRecord { object: object.clone(), live_bytes: 0 })?;
    }
    extent::count_new(tx, content.extents.len())?;
    let attr = dir::create(tx, times, location, new, if_exists, Some(&content))?;
    if !content.extents.is_empty() && tx.format_level()? >= FORMAT_LEVEL_SCOPES {
        tx.put(keys::TreeTable::ObjectFiles.key(id.0), &attr.ino)?;
    }
    let Some((name, value)) = attribute else { return Ok(attr) };
    if attr.ino.0 >= next_inode {
        return xattr::set_first(tx, times, attr.ino, name, value);
    }
    xattr::set(tx, times, attr.ino, name, value, XattrMode::Either)?;
    Ok(inode::get_named(tx, attr.ino)?.attr(attr.ino))
}

/// See [`FeatureOp::RevertToOrigin`](torchfs_protocol::meta::FeatureOp::RevertToOrigin).
pub(super) fn revert(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, version: Version) -> TxResult<Attr> {
    let file = inode::get(tx, ino)?;
    inode::require_file(ino, &file)?;
    if version != file.version {
        return fail(ErrorKind::Stale, format!("inode {ino} has version {} by now", file.version));
    }
    let mark = XattrName::new(REVERTED_ATTRIBUTE)?;
    let is_unwritten = version == Version(1)
        || xattr::find(tx, ino, &mark)?.is_some()
        || origin::bytes_of(tx, ino, &file)? == file.size;
    let old_id = extent::all(tx, ino)?.iter().find_map(|extent| OriginObjectId::of(extent.stripe));
    let object = origin::objects(tx, old_id.as_slice())?.pop();
    let Some((_, object)) = object.filter(|(_, object)| is_unwritten && object.size == file.size) else {
        return fail(ErrorKind::Conflict, format!("inode {ino} is not lazy, or may have been written to"));
    };

    // Only a new object can be named in an extent.
    let id = edit_counters(tx, |counters| {
        counters.next_stripe.0 += 1;
        OriginObjectId(counters.next_stripe.0 - 1)
    })?;
    let change = object.replacing_content(id, file.mtime);
    tx.put(keys::object(id), &ObjectRecord { object, live_bytes: 0 })?;
    tx.put(keys::TreeTable::ObjectFiles.key(id.0), &ino)?;
    extent::count_new(tx, change.extents.len())?;
    content::commit(tx, times, ino, Some(version), &change)?;
    xattr::set(tx, times, ino, &mark, &[], XattrMode::Either)?;
    Ok(inode::get(tx, ino)?.attr(ino))
}

#[cfg(test)]
mod tests {
    use super::super::state_test::{Machine, file, name, one_stripe};
    use super::*;
    use torchfs_protocol::meta::{ContentChange, DeferredOp, FeatureOp, InternalOp, MetaOp, OriginRecord};

    fn lazy(machine: &mut Machine, text: &str, size: u64) -> MetaOp {
        let origin = OriginRecord::new("s3://bucket", "");
        let object = OriginObject::new(origin.id(), text, size);
        machine.run(DeferredOp::CreateOrigin(origin).into()).expect("creates the origin");
        let (parent, if_exists) = (InodeId::ROOT, IfExists::Fail);
        DeferredOp::CreateLazy { parent, name: name(text), inode: file(), if_exists, object, xattr: None }.into()
    }

    fn records(machine: &Machine) -> usize {
        Tx::new(&machine.kv).scan(&[keys::OBJECTS], &[keys::ORIGIN_BYTES + 1], usize::MAX).expect("reads").len()
    }

    #[test]
    fn the_records_of_a_huge_object_go_with_its_last_extent() {
        let mut machine = Machine::founded();
        let create = lazy(&mut machine, "a", 20 << 40);
        let ino = machine.run(create).expect("creates").attr().expect("an inode").ino;
        machine.run(MetaOp::Commit { ino, change: one_stripe(1, 100, 1000) }).expect("writes");
        // So many extents go to an inode without a name.
        let cut = ContentChange { keep_bytes: Some(5000), ..ContentChange::nothing() };
        machine.run(MetaOp::Commit { ino, change: cut }).expect("truncates");
        machine.sound();
        assert_eq!(origin::totals(&Tx::new(&machine.kv)).expect("reads").bytes, 4000);

        machine.run(MetaOp::Unlink { parent: InodeId::ROOT, name: name("a") }).expect("unlinks");
        assert_eq!(records(&machine), 3);
        for _ in 0..6 {
            let collect = InternalOp::CollectInodes(vec![ino, InodeId(ino.0 + 1)]);
            machine.run(MetaOp::Internal(collect)).expect("collects");
            machine.sound();
        }
        assert_eq!(records(&machine), 0);
    }

    #[test]
    fn a_revert_drops_stored_parts_but_no_write() {
        let mut machine = Machine::founded();
        let create = lazy(&mut machine, "a", 5000);
        let ino = machine.run(create).expect("creates").attr().expect("an inode").ino;
        let revert = |version| MetaOp::from(FeatureOp::RevertToOrigin { ino, version: Version(version) });
        for version in [1, 2] {
            let change = one_stripe(version, 0, 1000);
            machine.run(MetaOp::MoveExtents { ino, version: Version(version), change }).expect("fills");
            machine.run(revert(version)).expect("reverts");
            machine.sound();
            assert_eq!(origin::totals(&Tx::new(&machine.kv)).expect("reads").bytes, 5000);
        }
        machine.run(MetaOp::Commit { ino, change: one_stripe(3, 0, 1000) }).expect("writes");
        let kinds = [3, 4].map(|version| machine.run(revert(version)).expect_err("is refused").kind());
        assert_eq!(kinds, [ErrorKind::Stale, ErrorKind::Conflict]);
    }

    #[test]
    fn a_batch_of_huge_objects_is_refused_in_part() {
        let mut machine = Machine::founded();
        let ops = (0..12).map(|number| lazy(&mut machine, &number.to_string(), 64 << 40)).collect();
        let kinds: Vec<_> =
            machine.batch(ops).into_iter().map(|answer| answer.err().map(|error| error.kind())).collect();
        assert_eq!((kinds[0], kinds[11]), (None, Some(ErrorKind::TooLarge)));
        let too_large = lazy(&mut machine, "large", (64 << 40) + 1);
        assert_eq!(machine.run(too_large).expect_err("is refused").kind(), ErrorKind::FileTooLarge);
        machine.sound();
    }
}
