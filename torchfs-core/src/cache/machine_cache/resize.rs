//! Gives a machine cache another limit. Its pages stay where they are, and those beyond the new limit leave.
//!
//! The size of a table follows from the limit, and a slot does not say which bucket it would have in another one. So the
//! table of an earlier limit stays as `table.BUCKETS`, until its pages have left.

use super::ledger::{Ledger, RegionLayout};
use super::open_file;
use super::page_table::{PageState, PageTable, bucket_count};
use crate::error::{IoContext, Result};
use std::fs::File;
use std::path::Path;
use torchfs_protocol::private_dir::list;

/// Each costs a miss one more read.
const EARLIER_TABLES_MAX: usize = 3;

const TABLE_NAME: &str = "table";

fn earlier_name(buckets: u64) -> String {
    format!("{TABLE_NAME}.{buckets}")
}

fn open_table(dir: &Path, name: &str, layout: RegionLayout, buckets: u64) -> Result<PageTable> {
    Ok(PageTable::new(open_file(dir, name)?, layout.cluster, buckets))
}

/// Opens the tables of a ledger, the present one first. Deletes all others.
pub(super) fn open_tables(dir: &Path, ledger: &Ledger) -> Result<Vec<PageTable>> {
    let names: Vec<String> = ledger.earlier_tables().iter().copied().map(earlier_name).collect();
    for path in list(dir)? {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("table.") && !names.iter().any(|kept| *kept == name) {
            std::fs::remove_file(&path).io(|| format!("remove {}", path.display()))?;
        }
    }

    let mut tables = vec![open_table(dir, TABLE_NAME, ledger.layout, bucket_count(ledger.layout))?];
    for (name, &buckets) in names.iter().zip(ledger.earlier_tables()) {
        tables.push(open_table(dir, name, ledger.layout, buckets)?);
    }
    Ok(tables)
}

/// No other process may use the cache. After a crash in between, checksums fail.
pub(super) fn resize(dir: &Path, old: &Ledger, layout: RegionLayout, pages: &File) -> Result<Ledger> {
    let rename = |from: &str, to: &str| {
        std::fs::rename(dir.join(from), dir.join(to)).io(|| format!("rename {}", dir.join(from).display()))
    };
    let tables = open_tables(dir, old)?;
    rename(TABLE_NAME, &earlier_name(bucket_count(old.layout)))?;

    let mut earlier = Vec::new();
    for table in tables {
        let kept = table.move_slots(|slot| match slot.state {
            PageState::Stored { .. } => old.place_in(layout, slot.place),
            PageState::Claimed { .. } => None,
        })?;
        if table.buckets() == bucket_count(layout) {
            rename(&earlier_name(table.buckets()), TABLE_NAME)?;
        } else if kept > 0 {
            earlier.push((kept, table.buckets()));
        }
    }
    earlier.sort_unstable_by(|one, other| other.cmp(one));
    earlier.truncate(EARLIER_TABLES_MAX);

    let cut = pages.metadata().and_then(|found| pages.set_len(found.len().min(layout.limit_bytes)));
    cut.io(|| format!("shorten the pages in {}", dir.display()))?;
    Ok(old.resized(layout, earlier.into_iter().map(|(_, buckets)| buckets).collect()))
}
