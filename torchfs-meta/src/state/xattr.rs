//! Extended attributes, with the rules of setxattr(2).

use super::levels::{FORMAT_LEVEL_0_5, FORMAT_LEVEL_XATTR_LIMIT};
use super::record::InodeRecord;
use super::scope_cache::Right;
use super::tx::{Tx, TxResult, broken, decode, fail};
use super::{EntryTimes, inode, keys, scope};
use torchfs_protocol::meta::publish::{is_content_attribute, is_digest_attribute};
use torchfs_protocol::meta::{Attr, InodeXattrs, TOTALS_MAX, XATTR_VALUES_BYTES_MAX, XattrMode, XattrName};
use torchfs_protocol::settings::XATTR_BYTES_MAX;
use torchfs_protocol::{ErrorKind, InodeId};

/// Number of values that one scan reads. Each has up to 64 KiB.
const SCAN_VALUES: usize = 16;

/// An answer about many inodes ends with the one that passes this size.
const ANSWER_BYTES: usize = 512 << 10;

pub(super) fn set(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    name: &XattrName,
    value: &[u8],
    mode: XattrMode,
) -> TxResult<()> {
    check_value(name, value)?;
    let mut inode = inode::get(tx, ino)?;
    let old = find(tx, ino, name)?;
    let there = old.is_some();
    match mode {
        XattrMode::Create if there => return fail(ErrorKind::Exists, format!("attribute '{name}' exists")),
        XattrMode::Replace if !there => return fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'")),
        _ => {}
    }
    if !there {
        inode.xattr_bytes += list_bytes(name);
    }
    // listxattr(2) returns all names, each with a NUL byte, in at most 64 KiB.
    if inode.xattr_bytes as usize > XATTR_BYTES_MAX {
        return fail(
            ErrorKind::TooLarge,
            format!("the names of all attributes of inode {ino} pass {XATTR_BYTES_MAX} bytes"),
        );
    }
    count_value(tx, ino, old.map_or(0, |old| old.len()), value.len())?;
    inode.ctime = times.wall;
    inode::put(tx, ino, &inode)?;
    tx.put(keys::xattr(ino, name), &value)
}

/// Like [`set`], for an inode that the same operation has created. Its total stays absent until the next change counts it.
pub(super) fn set_first(
    tx: &mut Tx<'_>,
    times: EntryTimes,
    ino: InodeId,
    name: &XattrName,
    value: &[u8],
) -> TxResult<Attr> {
    check_value(name, value)?;
    let inode = InodeRecord { xattr_bytes: list_bytes(name), ctime: times.wall, ..inode::get(tx, ino)? };
    inode::put(tx, ino, &inode)?;
    tx.put(keys::xattr(ino, name), &value)?;
    Ok(inode.attr(ino))
}

fn check_value(name: &XattrName, value: &[u8]) -> TxResult<()> {
    if value.len() > XATTR_BYTES_MAX {
        let message = format!("attribute '{name}' of {} bytes; at most {XATTR_BYTES_MAX} are possible", value.len());
        return fail(ErrorKind::TooLarge, message);
    }
    Ok(())
}

pub(super) fn remove(tx: &mut Tx<'_>, times: EntryTimes, ino: InodeId, name: &XattrName) -> TxResult<()> {
    let mut inode = inode::get(tx, ino)?;
    let old = get(tx, ino, name)?;
    count_value(tx, ino, old.len(), 0)?;
    inode.xattr_bytes = inode.xattr_bytes.saturating_sub(list_bytes(name));
    inode.ctime = times.wall;
    inode::put(tx, ino, &inode)?;
    tx.delete(keys::xattr(ino, name));
    Ok(())
}

/// Removes the attributes that describe the content of a file. The inode is changed but not written.
pub(super) fn drop_content_attributes(tx: &mut Tx<'_>, ino: InodeId, inode: &mut InodeRecord) -> TxResult<()> {
    if inode.xattr_bytes == 0 || tx.format_level()? < FORMAT_LEVEL_0_5 {
        return Ok(());
    }
    for name in names(tx, ino)?.into_iter().filter(is_content_attribute) {
        count_value(tx, ino, get(tx, ino, &name)?.len(), 0)?;
        inode.xattr_bytes = inode.xattr_bytes.saturating_sub(list_bytes(&name));
        tx.delete(keys::xattr(ino, &name));
    }
    Ok(())
}

/// Updates the size of all values of an inode, before one of them changes. Refuses growth beyond the limit.
fn count_value(tx: &mut Tx<'_>, ino: InodeId, old_bytes: usize, new_bytes: usize) -> TxResult<()> {
    if tx.format_level()? < FORMAT_LEVEL_XATTR_LIMIT {
        return Ok(());
    }
    let before = match tx.get::<u64>(&keys::xattr_total(ino))? {
        Some(bytes) => bytes,
        // The record of the inode does not have this change yet.
        None if inode::get(tx, ino)?.xattr_bytes == 0 => 0,
        None => sum_of_values(tx, ino)?,
    };
    let after = before.saturating_sub(old_bytes as u64) + new_bytes as u64;
    if after > before.max(XATTR_VALUES_BYTES_MAX as u64) {
        let message = format!("the values of all attributes of inode {ino} pass {XATTR_VALUES_BYTES_MAX} bytes");
        return fail(ErrorKind::TooLarge, message);
    }
    tx.put(keys::xattr_total(ino), &after)
}

/// Reads all values of an inode, and returns their size.
pub(super) fn sum_of_values(tx: &Tx<'_>, ino: InodeId) -> TxResult<u64> {
    let sizes = each(tx, ino, |key, bytes| Ok(decode::<Vec<u8>>(key, bytes)?.len() as u64))?;
    Ok(sizes.into_iter().sum())
}

/// The value, or `NoAttribute`.
pub(super) fn get(tx: &Tx<'_>, ino: InodeId, name: &XattrName) -> TxResult<Vec<u8>> {
    match find(tx, ino, name)? {
        Some(value) => Ok(value),
        None => fail(ErrorKind::NoAttribute, format!("there is no attribute '{name}'")),
    }
}

/// The names of all attributes in byte order.
pub(super) fn names(tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<XattrName>> {
    let prefix = keys::xattrs(ino);
    each(tx, ino, |key, _| name_in(key, &prefix))
}

/// The names that listxattr(2) gets.
pub(super) fn listed_names(tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<XattrName>> {
    Ok(names(tx, ino)?.into_iter().filter(|name| !is_digest_attribute(name)).collect())
}

/// See [`FeatureQuery::Xattrs`](torchfs_protocol::meta::FeatureQuery::Xattrs).
pub(super) fn of_inodes(tx: &Tx<'_>, inodes: &[InodeId], prefix: &str) -> TxResult<Vec<Option<InodeXattrs>>> {
    let (mut answers, mut bytes, whole_name) = (Vec::new(), 0, XattrName::new(prefix)?);
    for &ino in inodes.iter().take(TOTALS_MAX) {
        let inode = if scope::permits(tx, ino, Right::Read)? { inode::find(tx, ino)? } else { None };
        let Some(inode) = inode else {
            answers.push(None);
            continue;
        };
        let mut found = Vec::new();
        if inode.xattr_bytes == list_bytes(&whole_name) {
            // No longer name fits, and a lookup costs less than a scan.
            found.extend(find(tx, ino, &whole_name)?.map(|value| (whole_name.clone(), value)));
        } else if inode.xattr_bytes > list_bytes(&whole_name) {
            let from = keys::xattr(ino, &whole_name);
            for entry in tx.entries(&from, &keys::end_of(&from), SCAN_VALUES) {
                let (key, record) = entry?;
                found.push((name_in(&key, &keys::xattrs(ino))?, decode(&key, &record)?));
            }
        }
        bytes += found.iter().map(|(name, value)| name.as_bytes().len() + value.len()).sum::<usize>();
        answers.push(Some((inode.version, found)));
        if bytes > ANSWER_BYTES {
            break;
        }
    }
    Ok(answers)
}

/// All attributes with their values.
pub(super) fn all(tx: &Tx<'_>, ino: InodeId) -> TxResult<Vec<(XattrName, Vec<u8>)>> {
    let prefix = keys::xattrs(ino);
    each(tx, ino, |key, bytes| Ok((name_in(key, &prefix)?, decode(key, bytes)?)))
}

/// Deletes all attributes of an inode.
pub(super) fn clear(tx: &mut Tx<'_>, ino: InodeId) -> TxResult<()> {
    each(tx, ino, |key, _| Ok(key.to_vec()))?.into_iter().for_each(|key| tx.delete(key));
    if tx.get::<u64>(&keys::xattr_total(ino))?.is_some() {
        tx.delete(keys::xattr_total(ino));
    }
    Ok(())
}

/// Converts the key and the record of each attribute. Reads small pages, because a scan also reads the values.
fn each<T>(tx: &Tx<'_>, ino: InodeId, convert: impl Fn(&[u8], &[u8]) -> TxResult<T>) -> TxResult<Vec<T>> {
    let (from, to) = (keys::xattrs(ino), keys::end_of(&keys::xattrs(ino)));
    tx.entries(&from, &to, SCAN_VALUES).map(|entry| entry.and_then(|(key, bytes)| convert(&key, &bytes))).collect()
}

/// The name after `prefix` in a key.
pub(super) fn name_in<N: TryFrom<Vec<u8>>>(key: &[u8], prefix: &[u8]) -> TxResult<N> {
    let name = key.strip_prefix(prefix).and_then(|name| N::try_from(name.to_vec()).ok());
    match name {
        Some(name) => Ok(name),
        None => broken(format!("key {key:02x?} does not end with a name")),
    }
}

/// The number of bytes that a name takes in listxattr(2).
pub(super) fn list_bytes(name: &XattrName) -> u32 {
    name.as_bytes().len() as u32 + 1
}

pub(super) fn find(tx: &Tx<'_>, ino: InodeId, name: &XattrName) -> TxResult<Option<Vec<u8>>> {
    tx.get(&keys::xattr(ino, name))
}

#[cfg(test)]
mod tests {
    use super::super::state_test::Machine;
    use super::*;
    use torchfs_protocol::meta::{InternalOp, MetaOp};

    fn name(number: usize) -> XattrName {
        XattrName::new(format!("user.{number}")).expect("a name")
    }

    fn set(machine: &mut Machine, number: usize, bytes: usize) -> Result<(), ErrorKind> {
        let (name, value) = (name(number), vec![1; bytes]);
        let answer = machine.run(MetaOp::SetXattr { ino: InodeId::ROOT, name, value, mode: XattrMode::Either });
        answer.map(drop).map_err(|error| error.kind())
    }

    fn remove(machine: &mut Machine, number: usize) {
        machine.run(MetaOp::RemoveXattr { ino: InodeId::ROOT, name: name(number) }).expect("removes");
    }

    #[test]
    fn the_values_of_an_inode_have_a_limit_together() {
        let mut machine = Machine::founded();
        (0..16).for_each(|number| set(&mut machine, number, XATTR_BYTES_MAX).expect("fits"));
        assert_eq!(set(&mut machine, 16, 1), Err(ErrorKind::TooLarge));
        set(&mut machine, 0, XATTR_BYTES_MAX - 1).expect("shrinks");
        set(&mut machine, 16, 1).expect("fits");
        assert_eq!(set(&mut machine, 16, 2), Err(ErrorKind::TooLarge));
        remove(&mut machine, 1);
        set(&mut machine, 16, XATTR_BYTES_MAX).expect("fits");
        machine.sound();
    }

    #[test]
    fn values_from_before_the_limit_stay_and_cannot_grow() {
        let mut machine = Machine::at_level(FORMAT_LEVEL_XATTR_LIMIT - 1);
        (0..20).for_each(|number| set(&mut machine, number, 60_000).expect("there is no limit yet"));
        let raise = InternalOp::SetFormatLevel { level: FORMAT_LEVEL_XATTR_LIMIT, release: "0.1.0".to_owned() };
        machine.run(MetaOp::Internal(raise)).expect("raises the level");
        machine.sound();
        assert_eq!(set(&mut machine, 0, 60_001), Err(ErrorKind::TooLarge));
        set(&mut machine, 0, 60_000).expect("replaces");
        set(&mut machine, 1, 50_000).expect("shrinks");
        assert_eq!(set(&mut machine, 20, 1), Err(ErrorKind::TooLarge));
        (2..5).for_each(|number| remove(&mut machine, number));
        set(&mut machine, 20, 1).expect("fits");
        machine.sound();
    }
}
