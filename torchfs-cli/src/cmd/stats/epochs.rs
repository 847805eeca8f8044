//! `torchfs stats --epochs`: the bottleneck, then the cache hits of each epoch and what the readers waited for.

use super::waste::{self, RECORD_HINT};
use crate::output::{self, count_text, micros_text, printable, size_text, table, wrapped};
use std::io::{self, Write};
use torchfs_core::cache::{Bottleneck, EpochRow, EpochStats, TrafficWaste};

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

const ANNOUNCE_HINT: &str = "Announce the order, so that files are fetched before they are opened. In PyTorch that is \
                             `torchfs.announce(loader)`, with `record=` if samples are parts of files. docs/mount/schedule.md shows \
                             it for other programs.";

/// A training loop that waits for less than this part (1/20) of its time needs no advice.
const LOOP_WAIT_PART: u64 = 20;

/// Writes a verdict on the last complete epoch of each order, and then the reads and the times of all epochs.
pub fn write(out: &mut impl Write, rows: &[EpochRow]) -> io::Result<()> {
    write_with(out, rows, TrafficWaste::of_epochs(rows).map(waste::verdict))
}

/// As [`write()`], with the verdict on the waste of these and further rows.
pub fn write_with(out: &mut impl Write, rows: &[EpochRow], waste: Option<String>) -> io::Result<()> {
    if rows.is_empty() {
        return writeln!(out, "no file was opened for reading yet");
    }
    let orders = by_order(rows);
    for line in verdicts(&orders).into_iter().chain(waste) {
        writeln!(out, "{}", wrapped(&line, "  "))?;
    }
    writeln!(out)?;
    for (name, rows) in &orders {
        if let Some(heading) = name.as_deref().or((orders.len() > 1).then_some("other reads")) {
            writeln!(out, "{}", wrapped(heading, ""))?;
        }
        write_rows(out, rows)?;
    }
    write_remarks(out, rows)
}

/// The verdict on the last complete epoch of each of the latest orders, and the hint to announce where that would help.
fn verdicts(orders: &[(Option<String>, Vec<EpochRow>)]) -> Vec<String> {
    let latest = orders.iter().rev().take(VERDICTS_MAX).rev();
    let last: Vec<_> = latest.filter_map(|(name, rows)| Some((name, last_whole(rows)?))).collect();
    let opens_max = last.iter().map(|(_, row)| row.stats.opens).max().unwrap_or(0);
    // The time of unnamed reads counts for the order of their job.
    let has_unnamed = orders.iter().flat_map(|(_, rows)| rows).any(|row| row.unnamed > 0);
    let mut lines = Vec::new();
    for (name, row) in last.into_iter().filter(|(_, row)| row.stats.opens + row.unnamed >= opens_max / NEGLIGIBLE_PART)
    {
        if !(has_unnamed && name.is_none() && is_too_short(row)) {
            lines.push(name.as_ref().map(|name| format!("{name}: ")).unwrap_or_default() + &verdict(row));
            lines.extend(would_gain_from_order(row).then(|| ANNOUNCE_HINT.to_owned()));
        }
    }
    lines
}

/// Explains the columns that these rows need.
fn write_remarks(out: &mut impl Write, rows: &[EpochRow]) -> io::Result<()> {
    let has = |is_such: fn(&EpochRow) -> bool| rows.iter().any(is_such);
    let remarks = [
        (true, "Times are sums over all readers, which work ahead of training (docs/mount/stats.md)."),
        (true, "File access is the time to open and read files that are on this machine."),
        (has(|row| row.group_bytes > 0), "From group includes what the group first had to fetch from storage."),
        (has(|row| row.unnamed > 0), "Unnamed reads are reads that the job did not announce. They are not prefetched."),
        (has(|row| row.stats.epoch.is_none()), "An epoch in brackets has no announced order."),
        (
            has(|row| is_from_memory(&row.stats)),
            "Missed files need no bytes from storage while they are still in memory.",
        ),
    ];
    let mut remarks = remarks.into_iter().filter_map(|(applies, remark)| applies.then_some(remark));
    remarks.try_for_each(|line| writeln!(out, "{}", wrapped(line, "  ")))
}

/// Groups the epochs by the printable names of their orders. The order that began an epoch last is the last. Each worker of a
/// stream has orders of its own, which are summed.
pub fn by_order(rows: &[EpochRow]) -> Vec<(Option<String>, Vec<EpochRow>)> {
    let mut orders: Vec<(Option<String>, Vec<EpochRow>)> = Vec::new();
    for row in rows {
        let name = row.name.as_ref().map(|name| printable(name.as_str().as_bytes()));
        let stream = name.as_deref().and_then(stream_of);
        let (is_stream, name) = (stream.is_some(), stream.or(name));
        let known = orders.iter().position(|(other, _)| *other == name);
        let mut order = known.map_or((name, Vec::new()), |at| orders.remove(at));
        match order.1.last_mut().filter(|last| is_stream && last.stats.epoch == row.stats.epoch) {
            Some(sum) => sum.add(row),
            None => order.1.push(row.clone()),
        }
        orders.push(order);
    }
    orders
}

/// The stream of an order like `train worker 1 #2 (pid 7)`, or like `shards #2 (pid 7)` without workers.
fn stream_of(name: &str) -> Option<String> {
    let label = name.rsplit_once(" (pid ")?.0.split(" #").next()?;
    match label.rsplit_once(" worker ") {
        Some((stream, _)) => Some(format!("{stream}, all workers")),
        None => (label.split(' ').next() == Some("shards")).then(|| label.to_owned()),
    }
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
fn would_gain_from_order(row: &EpochRow) -> bool {
    let (epoch, time) = (&row.stats, &row.stats.reader_time);
    let has_waited = time.storage_us as f64 > time.total_us() as f64 * IDLE_PART;
    epoch.epoch.is_none() && epoch.opens > 1 && has_waited && !is_from_memory(epoch) && !is_too_short(row)
}

/// Whether the first requests of an epoch, which nothing can prefetch, may be all that it waited for.
fn is_too_short(row: &EpochRow) -> bool {
    row.stats.reader_time.total_us() + row.processor_us < CONCLUSIVE_US_MIN
}

/// A title, and the cell of an epoch.
type Column = (&'static str, fn(&EpochRow) -> String);

fn write_rows(out: &mut impl Write, rows: &[EpochRow]) -> io::Result<()> {
    let bytes: Column = match rows.iter().any(|row| row.group_bytes > 0) {
        true => (GROUP_COLUMN, |row| size_text(row.group_bytes)),
        false => ("received", |row| row.traffic.map_or("-".to_owned(), |it| size_text(it.received_bytes))),
    };
    let reads: &[Column] = &[
        ("epoch", |row| number_text(&row.stats)),
        ("reads", |row| count_text(row.stats.opens)),
        ("hits", |row| hits_text(&row.stats)),
        ("late", |row| count_text(row.stats.late)),
        ("missed", |row| count_text(row.stats.misses)),
        ("unnamed", |row| count_text(row.unnamed)),
        ("wasted", |row| count_text(row.stats.wasted)),
        ("from storage", |row| size_text(row.stats.storage_bytes)),
        bytes,
    ];
    let times: &[Column] = &[
        reads[0],
        ("storage wait", |row| micros_text(row.stats.reader_time.storage_us)),
        ("metadata wait", |row| micros_text(row.stats.reader_time.metadata_us)),
        ("file access", |row| micros_text(row.stats.reader_time.mount_us)),
        ("CPU wait", |row| micros_text(row.processor_us)),
        ("computed", |row| micros_text(row.stats.reader_time.compute_us)),
        ("took", |row| micros_text(row.stats.duration_ms * 1000)),
    ];
    for columns in [reads, times] {
        let mut lines = table(&columns.iter().map(|(title, _)| *title).collect::<Vec<_>>(), &">".repeat(columns.len()));
        lines.add_rows(rows.iter().map(|row| columns.iter().map(|(_, cell)| cell(row)).collect::<Vec<_>>()));
        output::write_table(out, &lines)?;
        writeln!(out)?;
    }
    Ok(())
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
pub fn last_whole(rows: &[EpochRow]) -> Option<&EpochRow> {
    let is_half = |row: &EpochRow, of: u64| row.stats.opens > 0 && row.stats.opens.saturating_mul(2) >= of;
    let announced = rows.iter().rposition(|row| row.stats.epoch.is_some() && is_half(row, row.stats.entries));
    let (at, opens) = announced.map_or((0, 0), |at| (at, rows[at].stats.opens));
    let others: Vec<&EpochRow> = rows[at..].iter().filter(|row| row.stats.epoch.is_none()).collect();
    // The length of an epoch without an order is unknown. It is probably as long as the one before.
    let opens_before = |other: usize| other.checked_sub(1).map_or(0, |before| others[before].stats.opens);
    let other = (0..others.len()).rfind(|&other| is_half(others[other], opens.max(opens_before(other))));
    other.map(|other| others[other]).or(announced.map(|at| &rows[at])).or(rows.last())
}

/// The bottleneck of an epoch and how to remove it, what prefetching has wasted, and how long training has waited.
pub fn verdict(row: &EpochRow) -> String {
    let sentences = [Some(reader_verdict(row)), backoff_verdict(row), loop_verdict(row)];
    sentences.into_iter().flatten().collect::<Vec<_>>().join(". ")
}

fn backoff_verdict(row: &EpochRow) -> Option<String> {
    row.backed_off.then(|| match row.unread_bytes {
        0 => "Prefetching has backed off, because epochs end early, the page cache has the files, or they are not read".to_owned(),
        bytes => format!(
            "{} were prefetched and not read, so prefetching has backed off. Unless epochs end early or the page cache has \
             these bytes, announce only what each sample reads: {RECORD_HINT}",
            size_text(bytes)
        ),
    })
}

fn loop_verdict(row: &EpochRow) -> Option<String> {
    let time = Some(row.loop_time).filter(|time| time.total_us > 0)?;
    let keeps_up = time.waited_us < time.total_us / LOOP_WAIT_PART;
    Some(format!(
        "The training loop waited {} of {} for batches ({:.0} %){}",
        micros_text(time.waited_us),
        micros_text(time.total_us),
        time.waited_us as f64 * 100.0 / time.total_us as f64,
        if keeps_up { ", so the loader keeps up" } else { "" }
    ))
}

fn reader_verdict(row: &EpochRow) -> String {
    let epoch = &row.stats;
    let name = match epoch.epoch {
        Some(number) => format!("epoch {number}"),
        None => format!("epoch {} without an announced order", number_text(epoch)),
    };
    let time = &epoch.reader_time;
    let Some(bottleneck) = time.bottleneck() else {
        return format!("{name}: this mount does not report what its readers waited for");
    };
    // Times are sums over all readers, several of which may wait or compute at once.
    let (waited, total) = (micros_text(time.waited_us()), micros_text(time.total_us() + row.processor_us));
    let all = format!("All readers together waited {waited} of {total}");
    let has_many_unnamed = row.unnamed > epoch.misses + epoch.late && row.unnamed >= epoch.opens / NEGLIGIBLE_PART;
    match bottleneck {
        _ if is_too_short(row) => format!("{name} is too short to identify a bottleneck. {all}"),
        _ if row.lacks_processors() => format!(
            "in {name}, the loader is CPU-bound. Give the job more CPUs, or do less work per sample; extra workers \
             would not help. All readers together waited {} of {total} for a CPU",
            micros_text(row.processor_us)
        ),
        _ if has_many_unnamed
            && (matches!(bottleneck, Bottleneck::Storage | Bottleneck::Metadata) || epoch.opens == 0) =>
        {
            format!(
                "in {name}, {} of the loader's reads were not announced; announce all files of each sample, in Python \
                 with paths=. {all}",
                count_text(row.unnamed)
            )
        }
        Bottleneck::Compute if (time.waited_us() as f64) < time.total_us() as f64 * IDLE_PART => {
            format!("{name} is compute-bound, faster storage would not help. {all}")
        }
        Bottleneck::Compute => {
            format!("{name} is mostly compute-bound. {all}, and faster storage can save at most this time")
        }
        Bottleneck::Storage => format!("{name} is storage-bound; {}. {all}", storage_advice(row)),
        Bottleneck::Metadata => format!(
            "{name} is metadata-bound; requests for names and attributes took {}: check `torchfs status` for metadata \
             nodes that are down. {all}",
            micros_text(time.metadata_us)
        ),
        Bottleneck::Mount if epoch.hits.saturating_mul(2) <= epoch.opens && !is_from_memory(epoch) => format!(
            "in {name}, readers waited mostly for file access, and few files were cached; {}. {all}",
            storage_advice(row)
        ),
        Bottleneck::Mount if time.compute_us > time.waited_us() + row.processor_us => format!(
            "{name} is mostly compute-bound; the files were on this machine, so faster storage would not help. {all}"
        ),
        Bottleneck::Mount => format!(
            "in {name}, readers waited mostly for file access: the files were on this machine, so faster storage \
             would not help. If training waits for its loader, use larger files, or more workers while CPUs are idle"
        ),
    }
}

fn storage_advice(row: &EpochRow) -> &'static str {
    let epoch = &row.stats;
    if epoch.stall_us / epoch.stalls.max(1) >= LONG_US {
        "single waits were so long that a node, a bucket or the network must have been down: see the log, and for a \
         cluster `torchfs status`"
    } else if epoch.epoch.is_none() {
        "no announced order contains these files, so prefetching has to guess"
    } else if row.backed_off {
        "a part of the order was not prefetched"
    } else if epoch.late >= epoch.misses {
        "samples are read faster than they arrive: use a larger cache, more storage nodes or a faster network"
    } else {
        "most samples were not prefetched: check that they are read in the announced order, and that its \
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
        let text = String::from_utf8(out).expect("text");
        assert!(text.lines().all(|line| line.len() <= 100), "{text}");
        text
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
        assert!(shown_rows(&[row(Some(&"x".repeat(120)), EPOCH)]).starts_with(&"x".repeat(100)));
        assert!(text.contains("\n\nvalid\nepoch ") && text.contains("\ntrain\\u{1b}\nepoch "), "{text}");
        assert!(text.starts_with("valid: epoch 3 is ") && text.contains("}: epoch 4 is "), "{text}");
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
        assert!(shown(&[EpochStats { epoch: None, ..waiting }]).contains(&ANNOUNCE_HINT[..60]));
        assert!(!shown(&[waiting]).contains(&ANNOUNCE_HINT[..60]));
        assert!(!shown(&[EpochStats { epoch: None, ..EPOCH }]).contains(&ANNOUNCE_HINT[..60]), "they hardly waited");
    }

    #[test]
    fn a_tiny_run_gets_no_advice() {
        let reader_time = ReaderTime { compute_us: 1_000, storage_us: 15_000, ..COMPUTING };
        for epoch in [Some(0), None] {
            let text = shown(&[EpochStats { epoch, reader_time, duration_ms: 16, ..EPOCH }]);
            let expected = "too short to identify a bottleneck. All readers together waited 15.0 ms of 16.0 ms";
            assert!(text.replace("\n ", "").contains(expected), "{text}");
            assert!(!text.contains("larger cache") && !text.contains(&ANNOUNCE_HINT[..60]), "{text}");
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
    fn the_verdict_comes_first_and_each_epoch_has_a_line() {
        let text = shown(&[EpochStats { epoch: None, unannounced: Some(1), opens: 0, ..EPOCH }, EPOCH]);
        let (verdict, tables) = text.split_once("\n\n").expect("has paragraphs");
        let lines: Vec<&str> = tables.lines().collect();
        assert!(lines[0].starts_with("epoch  reads "), "{text}");
        assert!(lines[1].trim_start().starts_with("(1) ") && lines[2].trim_start().starts_with("3 "), "{text}");
        assert!(
            lines[2].contains("99.50 %") && lines[2].contains("96.0 MiB") && lines[6].contains("50.0 ms"),
            "{text}"
        );
        assert!(verdict.starts_with("epoch 3 is compute-bound"), "{text}");
        assert!(verdict.replace("\n ", "").ends_with("waited 50.0 ms of 10.0 s"), "{text}");
        assert!(shown(&[]).starts_with("no file was opened"));
    }

    #[test]
    fn the_verdict_names_the_cause_and_what_would_help() {
        let of = |reader_time| EpochStats { reader_time, ..EPOCH };
        let slow = EpochStats { stall_us: 3_400_000, ..of(ReaderTime { storage_us: 3_400_000, ..COMPUTING }) };
        let waiting = ReaderTime { compute_us: 0, storage_us: 1, metadata_us: 2, mount_us: 900_000 };
        for (epoch, what) in [
            (of(ReaderTime { storage_us: 500_000, ..COMPUTING }), "mostly compute-bound"),
            (of(ReaderTime { mount_us: 2_000_000, ..COMPUTING }), "mostly compute-bound; the files were"),
            (slow, "epoch 3 is storage-bound; samples are read faster"),
            (EpochStats { stalls: 2, ..slow }, "must have been down"),
            (EpochStats { misses: 500, ..slow }, "read in the announced order"),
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
            (of(ReaderTime::default()), "does not report"),
        ] {
            let text = verdict(&row(None, epoch));
            assert!(text.contains(what), "{text}");
        }
        let mut crowded = row(None, of(ReaderTime { compute_us: 950_000, ..waiting }));
        crowded.processor_us = 400_000;
        assert!(verdict(&crowded).contains("mostly for file access"), "it computes for less than half of its time");
        let (mut crowded, mut with_masks) = (row(None, of(waiting)), row(None, slow));
        (crowded.processor_us, with_masks.unnamed) = (900_000, 2000);
        assert!(verdict(&crowded).contains("CPU-bound") && !verdict(&crowded).contains("more workers"));
        assert!(verdict(&with_masks).contains("2,000 of the loader's reads were not announced"));
    }

    #[test]
    fn the_verdict_names_unread_bytes_and_the_wait_of_the_training_loop() {
        let reader_time = ReaderTime { storage_us: 3_400_000, ..COMPUTING };
        let mut wasteful = row(None, EpochStats { reader_time, ..EPOCH });
        assert!(!verdict(&wasteful).contains("training loop") && verdict(&wasteful).contains("more storage nodes"));
        wasteful.backed_off = true;
        wasteful.unread_bytes = 48 << 20;
        wasteful.loop_time.waited_us = 2_500_000;
        wasteful.loop_time.total_us = 10_000_000;
        let text = verdict(&wasteful);
        assert!(text.contains("48.0 MiB were prefetched and not read") && text.contains(RECORD_HINT), "{text}");
        assert!(text.ends_with("of 10.0 s for batches (25 %)") && !text.contains("more storage nodes"), "{text}");
    }

    #[test]
    fn the_orders_of_a_stream_have_one_row_for_an_epoch() {
        let large = EpochStats { opens: 4_000_000, misses: 4_000_000, late: 4_000_000, ..EPOCH };
        let names = ["text worker 0 (pid 7)", "text worker 0 #2 (pid 7)", "text worker 1 (pid 8)"];
        let text = shown_rows(&names.map(|name| row(Some(name), large)));
        assert!(text.contains("\ntext, all workers\n") && text.matches("\n    3  12,000,000 ").count() == 1, "{text}");
    }

    #[test]
    fn the_verdict_describes_the_last_complete_epoch() {
        let number = |number, opens, entries| EpochStats { epoch: Some(number), opens, entries, ..EPOCH };
        let other = |opens| EpochStats { epoch: None, opens, entries: 0, ..EPOCH };
        let last_whole = |epochs: &[EpochStats]| {
            last_whole(&epochs.iter().map(|&epoch| row(None, epoch)).collect::<Vec<_>>()).map(|row| row.stats)
        };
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
