//! `torchfs stats --epochs`: cache hits of each epoch, and what the readers waited for.

use crate::output::{self, count_text, micros_text, printable, size_text, table};
use std::io::{self, Write};
use torchfs_core::cache::{Bottleneck, EpochRow, EpochStats};
use torchfs_core::traffic::TrafficStats;

/// Readers that wait for less than this part of their time count as not waiting.
const IDLE_PART: f64 = 0.01;

/// Waits of this length mean that a node or the network was down.
const LONG_US: u64 = 500_000;

/// An epoch in which all readers together spent less time than this allows no conclusion.
const CONCLUSIVE_US_MIN: u64 = 250_000;

/// Most orders that get a conclusion: those that began an epoch last.
const VERDICTS_MAX: usize = 4;

/// An epoch with less than this part (1/20) of the opens of another one is negligible beside it.
const NEGLIGIBLE_PART: u64 = 20;

/// A read-only mount may open this many files ahead of a reader that then finds them all in memory.
const OPENED_AHEAD_MAX: u64 = 128;

/// This column is shown only if a cache group has sent something.
const GROUP_COLUMN: &str = "from group";

const ANNOUNCE_HINT: &str = "Announce the order, so that files are fetched before they are opened. In PyTorch that takes \
                             one line (torchfs-py/README.md); docs/schedule.md shows it for other programs.";

/// Writes a line for each epoch, and a conclusion about the last complete one of each order.
pub fn write(out: &mut impl Write, rows: &[EpochRow]) -> io::Result<()> {
    if rows.is_empty() {
        return writeln!(out, "no file was opened for reading yet");
    }
    let orders = by_order(rows);
    write_rows(out, &orders)?;
    writeln!(out)?;
    let latest = orders.iter().rev().take(VERDICTS_MAX).rev();
    let last: Vec<_> = latest.filter_map(|(name, epochs, _)| Some((name, last_whole(epochs)?))).collect();
    let opens_max = last.iter().map(|(_, epoch)| epoch.opens).max().unwrap_or(0);
    for (name, epoch) in last.into_iter().filter(|(_, epoch)| epoch.opens >= opens_max / NEGLIGIBLE_PART) {
        let name = name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default();
        writeln!(out, "{name}{}", verdict(epoch))?;
        if would_gain_from_order(epoch) {
            writeln!(out, "{ANNOUNCE_HINT}")?;
        }
    }
    writeln!(out, "\nTimes are sums over all readers, which work ahead of training (docs/stats.md).")?;
    writeln!(out, "From storage counts bytes of files; received counts all that storage nodes sent for them.")?;
    if rows.iter().any(|row| row.group_bytes > 0) {
        writeln!(out, "From group includes what the group first had to fetch from storage, as in a first epoch.")?;
    }
    writeln!(out, "File access is the time to open and read files that are on this machine.")?;
    if rows.iter().any(|row| row.stats.epoch.is_none()) {
        writeln!(out, "An epoch in brackets has no announced order.")?;
    }
    if rows.iter().any(|row| is_from_memory(&row.stats)) {
        writeln!(out, "Missed files need no bytes from storage while they are still in memory.")?;
    }
    Ok(())
}

/// The printable name of an order, if it has one, its epochs, and the row of each.
pub type OrderEpochs<'a> = (Option<String>, Vec<EpochStats>, Vec<&'a EpochRow>);

/// Groups the epochs by name. The order that began an epoch last is the last.
pub fn by_order(rows: &[EpochRow]) -> Vec<OrderEpochs<'_>> {
    let mut orders: Vec<OrderEpochs> = Vec::new();
    for row in rows {
        let name = row.name.as_ref().map(|name| printable(name.as_str().as_bytes()));
        let known = orders.iter().position(|(other, ..)| *other == name);
        let mut order = known.map_or((name, Vec::new(), Vec::new()), |at| orders.remove(at));
        order.1.push(row.stats);
        order.2.push(row);
        orders.push(order);
    }
    orders
}

/// Removes the epochs of a read-only mount that the kernel served from memory, except for a few opens.
pub fn without_leftovers(mut rows: Vec<EpochRow>) -> Vec<EpochRow> {
    let mut opens_max = 0;
    rows.retain(|EpochRow { stats, .. }| {
        let whole = if stats.epoch.is_some() { stats.entries } else { opens_max };
        let has_few_opens = stats.opens < (whole / 2).min(OPENED_AHEAD_MAX.max(whole / NEGLIGIBLE_PART));
        let is_leftover = opens_max > 0 && has_few_opens && stats.stalls == 0;
        opens_max = opens_max.max(stats.opens);
        !is_leftover
    });
    rows
}

/// Whether the readers of an epoch without an announced order waited noticeably for storage.
fn would_gain_from_order(epoch: &EpochStats) -> bool {
    let time = &epoch.reader_time;
    let has_waited = time.storage_us as f64 > time.total_us() as f64 * IDLE_PART;
    epoch.epoch.is_none() && epoch.opens > 1 && has_waited && !is_from_memory(epoch) && !is_too_short(epoch)
}

/// Whether the first requests of an epoch, which nothing can prefetch, may be all that it waited for.
fn is_too_short(epoch: &EpochStats) -> bool {
    epoch.reader_time.total_us() < CONCLUSIVE_US_MIN
}

fn write_rows(out: &mut impl Write, orders: &[OrderEpochs]) -> io::Result<()> {
    let head = [
        "order",
        "epoch",
        "opens",
        "hits",
        "late",
        "missed",
        "wasted",
        GROUP_COLUMN,
        "from storage",
        "received",
        "used",
        "hedged/won",
        "storage wait",
        "metadata wait",
        "file access",
        "computed",
        "took",
    ];
    let first = usize::from(orders.iter().all(|(name, ..)| name.is_none()));
    let all: Vec<_> = orders.iter().flat_map(|(name, _, rows)| rows.iter().map(move |row| (name, *row))).collect();
    let has_group = all.iter().any(|(_, row)| row.group_bytes > 0);
    let columns: Vec<usize> = (first..head.len()).filter(|&at| has_group || head[at] != GROUP_COLUMN).collect();
    let titles: Vec<&str> = columns.iter().map(|&at| head[at]).collect();
    let mut rows = table(&titles, &"<>>>>>>>>>>>>>>>>"[first..]);
    for (name, row) in all {
        let epoch = &row.stats;
        let of_traffic = |text: fn(TrafficStats) -> String| row.traffic.map_or("-".to_owned(), text);
        let cells = [
            name.clone().unwrap_or_else(|| "-".to_owned()),
            number_text(epoch),
            count_text(epoch.opens),
            hits_text(epoch),
            count_text(epoch.late),
            count_text(epoch.misses),
            count_text(epoch.wasted),
            size_text(row.group_bytes),
            size_text(epoch.storage_bytes),
            of_traffic(|traffic| size_text(traffic.received_bytes)),
            of_traffic(|traffic| size_text(traffic.used_bytes)),
            of_traffic(|traffic| format!("{}/{}", count_text(traffic.spare_requests), count_text(traffic.spares_won))),
            micros_text(epoch.reader_time.storage_us),
            micros_text(epoch.reader_time.metadata_us),
            micros_text(epoch.reader_time.mount_us),
            micros_text(epoch.reader_time.compute_us),
            micros_text(epoch.duration_ms * 1000),
        ];
        rows.add_row(columns.iter().map(|&at| &cells[at]));
    }
    output::write_table(out, &rows)
}

/// Whether an epoch missed files in the cache and hardly waited for any, because the kernel had them.
fn is_from_memory(epoch: &EpochStats) -> bool {
    epoch.stalls < epoch.misses / 10
}

/// The number of an announced order, or in brackets that of an epoch without one.
pub fn number_text(epoch: &EpochStats) -> String {
    match (epoch.epoch, epoch.unannounced) {
        (Some(number), _) => number.to_string(),
        (None, Some(number)) => format!("({number})"),
        (None, None) => "-".to_owned(),
    }
}

pub fn hits_text(epoch: &EpochStats) -> String {
    if epoch.opens == 0 {
        return "-".to_owned();
    }
    format!("{:.2} %", epoch.hits as f64 * 100.0 / epoch.opens as f64)
}

/// The last epoch of which at least half was opened. Files outside of announced orders count if there are as many.
pub fn last_whole(epochs: &[EpochStats]) -> Option<&EpochStats> {
    let is_half = |epoch: &EpochStats, of: u64| epoch.opens > 0 && epoch.opens.saturating_mul(2) >= of;
    let announced = epochs.iter().rposition(|epoch| epoch.epoch.is_some() && is_half(epoch, epoch.entries));
    let (at, opens) = announced.map_or((0, 0), |at| (at, epochs[at].opens));
    let others: Vec<&EpochStats> = epochs[at..].iter().filter(|epoch| epoch.epoch.is_none()).collect();
    // The length of an epoch without an order is unknown. It is probably as long as the one before.
    let opens_before = |other: usize| other.checked_sub(1).map_or(0, |before| others[before].opens);
    let other = (0..others.len()).rfind(|&other| is_half(others[other], opens.max(opens_before(other))));
    other.map(|other| others[other]).or(announced.map(|at| &epochs[at])).or(epochs.last())
}

/// The bottleneck of an epoch and how to remove it.
pub fn verdict(epoch: &EpochStats) -> String {
    let name = match epoch.epoch {
        Some(number) => format!("epoch {number}"),
        None => format!("epoch {} without an announced order", number_text(epoch)),
    };
    let time = &epoch.reader_time;
    let Some(bottleneck) = time.bottleneck() else {
        return format!("{name}: this mount does not tell what its readers waited for");
    };
    // Times are sums over all readers, several of which may wait or compute at once.
    let (waited, total) = (micros_text(time.waited_us()), micros_text(time.total_us()));
    let all = format!("in {name}, all readers together waited {waited} of {total}");
    match bottleneck {
        _ if is_too_short(epoch) => format!("{all}: too short to tell what limits it"),
        Bottleneck::Compute if (time.waited_us() as f64) < time.total_us() as f64 * IDLE_PART => {
            format!("{all}: compute-bound, faster storage would not help")
        }
        Bottleneck::Compute => format!("{all}: mostly compute-bound, faster storage can save at most this time"),
        Bottleneck::Storage => format!("{all}: storage-bound; {}", storage_advice(epoch)),
        Bottleneck::Metadata => format!(
            "{all}: metadata-bound; requests for names and attributes took {}: check `torchfs status` for metadata \
             nodes that are down",
            micros_text(time.metadata_us)
        ),
        Bottleneck::Mount if epoch.hits.saturating_mul(2) <= epoch.opens && !is_from_memory(epoch) => {
            format!("{all}, mostly for file access, and few files were cached; {}", storage_advice(epoch))
        }
        Bottleneck::Mount => format!(
            "in {name}, readers waited mostly for file access: the files were on this machine, so faster storage would not \
             help. If training waits for its loader, use more workers or larger files"
        ),
    }
}

fn storage_advice(epoch: &EpochStats) -> &'static str {
    if epoch.stall_us / epoch.stalls.max(1) >= LONG_US {
        "single waits were so long that a node or the network must have been down: see `torchfs status`"
    } else if epoch.epoch.is_none() {
        "no announced order contains these files, so prefetching has to guess"
    } else if epoch.late >= epoch.misses {
        "files are opened faster than they arrive: use a larger cache, more storage nodes or a faster network"
    } else {
        "most of these files were not prefetched: check that files are opened in the announced order, and that its \
         workers and batch_size match the data loader"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_core::cache::ReaderTime;
    use torchfs_core::policy::OrderName;

    const COMPUTING: ReaderTime = ReaderTime { compute_us: 9_950_000, storage_us: 50_000, metadata_us: 0, mount_us: 0 };

    const EPOCH: EpochStats = EpochStats {
        epoch: Some(3),
        unannounced: None,
        entries: 2000,
        opens: 2000,
        hits: 1990,
        misses: 2,
        late: 8,
        wasted: 0,
        storage_bytes: 96 << 20,
        stall_us: 50_000,
        stalls: 10,
        stall_p50_us: 4_000,
        stall_p99_us: 9_000,
        duration_ms: 10_000,
        reader_time: COMPUTING,
        bottleneck: Some(Bottleneck::Compute),
    };

    fn shown(epochs: &[EpochStats]) -> String {
        shown_rows(&epochs.iter().map(|&epoch| row(None, epoch)).collect::<Vec<_>>())
    }

    fn shown_rows(rows: &[EpochRow]) -> String {
        let mut out = Vec::new();
        write(&mut out, rows).expect("writes to memory");
        String::from_utf8(out).expect("text")
    }

    fn row(name: Option<&str>, stats: EpochStats) -> EpochRow {
        let mut row = EpochRow::default();
        (row.name, row.stats) = (name.map(|name| OrderName::new(name).expect("a name")), stats);
        row
    }

    #[test]
    fn each_name_has_its_rows_and_a_verdict() {
        let (train, next) = (Some("train\x1b"), EpochStats { epoch: Some(4), ..EPOCH });
        let text = shown_rows(&[row(train, EPOCH), row(Some("valid"), EPOCH), row(train, next)]);
        let names: Vec<&str> = text.lines().take(4).filter_map(|line| line.split_whitespace().next()).collect();
        assert_eq!(names, ["order", "valid", "train\\u{1b}", "train\\u{1b}"], "{text}");
        assert!(text.contains("\nvalid: in epoch 3, ") && text.contains("}: in epoch 4, "), "{text}");
    }

    #[test]
    fn a_cache_group_adds_a_column() {
        let mut shared = row(None, EPOCH);
        shared.group_bytes = 48 << 20;
        let text = shown_rows(&[shared]);
        assert!(text.contains(GROUP_COLUMN) && text.contains("48.0 MiB") && text.contains("96.0 MiB"), "{text}");
        assert!(text.contains("first had to fetch from storage"), "{text}");
        assert!(!shown(&[EPOCH]).contains(GROUP_COLUMN));
    }

    #[test]
    fn announcing_is_suggested_if_readers_without_an_order_waited_for_storage() {
        let waiting = EpochStats { reader_time: ReaderTime { storage_us: 500_000, ..COMPUTING }, ..EPOCH };
        assert!(shown(&[EpochStats { epoch: None, ..waiting }]).contains(ANNOUNCE_HINT));
        assert!(!shown(&[waiting]).contains(ANNOUNCE_HINT));
        assert!(!shown(&[EpochStats { epoch: None, ..EPOCH }]).contains(ANNOUNCE_HINT), "they hardly waited");
    }

    #[test]
    fn a_tiny_run_gets_no_advice() {
        let reader_time = ReaderTime { compute_us: 1_000, storage_us: 15_000, ..COMPUTING };
        for epoch in [Some(0), None] {
            let text = shown(&[EpochStats { epoch, reader_time, duration_ms: 16, ..EPOCH }]);
            assert!(text.contains("waited 15.0 ms of 16.0 ms: too short to tell"), "{text}");
            assert!(!text.contains("larger cache") && !text.contains(ANNOUNCE_HINT), "{text}");
        }
    }

    #[test]
    fn epochs_that_the_kernel_served_have_no_row() {
        let few = |opens, stalls| EpochStats { opens, stalls, ..EPOCH };
        let other = EpochStats { epoch: None, entries: 0, ..few(3, 0) };
        let rows = [few(20, 0), EPOCH, few(33, 0), other, few(40, 5), few(900, 0)].map(|stats| row(None, stats));
        let opens: Vec<u64> = without_leftovers(rows.to_vec()).iter().map(|row| row.stats.opens).collect();
        assert_eq!(opens, [20, 2000, 40, 900]);
    }

    #[test]
    fn each_epoch_has_a_line_and_the_last_a_verdict() {
        let text = shown(&[EpochStats { epoch: None, unannounced: Some(1), opens: 0, ..EPOCH }, EPOCH]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[1].trim_start().starts_with("(1) ") && lines[2].trim_start().starts_with("3 "), "{text}");
        assert!(
            lines[2].contains("99.50 %") && lines[2].contains("96.0 MiB") && lines[2].contains("50.0 ms"),
            "{text}"
        );
        assert!(
            lines[4].starts_with("in epoch 3, all readers together waited 50.0 ms of 10.0 s: compute-bound"),
            "{text}"
        );
        assert!(shown(&[]).starts_with("no file was opened"));
    }

    #[test]
    fn the_verdict_names_the_cause_and_what_would_help() {
        let of = |reader_time| EpochStats { reader_time, ..EPOCH };
        let slow = EpochStats { stall_us: 3_400_000, ..of(ReaderTime { storage_us: 3_400_000, ..COMPUTING }) };
        let waiting = ReaderTime { compute_us: 0, storage_us: 1, metadata_us: 2, mount_us: 900_000 };
        for (epoch, what) in [
            (of(ReaderTime { storage_us: 500_000, ..COMPUTING }), "mostly compute-bound"),
            (slow, ": storage-bound; files are opened faster"),
            (EpochStats { stalls: 2, ..slow }, "must have been down"),
            (EpochStats { misses: 500, ..slow }, "opened in the announced order"),
            (EpochStats { epoch: None, ..slow }, "no announced order contains these files"),
            (of(waiting), "the files were on this machine, so faster storage would not help"),
            (
                EpochStats { epoch: None, opens: 200, hits: 0, misses: 200, stalls: 200, late: 0, ..of(waiting) },
                "file access, and few files were cached; no announced order contains these files",
            ),
            (
                of(ReaderTime { metadata_us: 13_600_000, ..waiting }),
                "metadata-bound; requests for names and attributes took 13.6 s",
            ),
            (EpochStats { hits: 0, misses: 2000, ..of(waiting) }, "would not help"),
            (of(ReaderTime::default()), "does not tell"),
        ] {
            assert!(verdict(&epoch).contains(what), "{}", verdict(&epoch));
        }
    }

    #[test]
    fn the_verdict_describes_the_last_complete_epoch() {
        let number = |number, opens, entries| EpochStats { epoch: Some(number), opens, entries, ..EPOCH };
        let other = |opens| EpochStats { epoch: None, opens, entries: 0, ..EPOCH };
        for (epochs, of) in [
            (vec![number(0, 9000, 9000), number(1, 9000, 9000), number(2, 29, 9000)], Some(1)),
            (vec![number(0, 9000, 9000), number(1, 1200, 1200)], Some(1)),
            (vec![number(0, 9000, 9000), other(29)], Some(0)),
            (vec![other(45_000), number(0, 9000, 9000)], Some(0)),
            (vec![number(0, 9000, 9000), other(9000)], None),
            (vec![other(45_000), number(0, 29, 9000)], None),
            (vec![number(0, 29, 9000)], Some(0)),
            (vec![other(3)], None),
            (vec![number(0, 9000, 9000), other(9000), other(29)], None),
        ] {
            assert_eq!(last_whole(&epochs).expect("one is").epoch, of, "{epochs:?}");
        }
        assert!(last_whole(&[]).is_none());
        assert_eq!(last_whole(&[other(8000), other(9000), other(29)]).expect("one is").opens, 9000);
    }
}
