//! [`violations`]: checks that the history of one file is linearizable, which means that each operation took effect at
//! one moment between its start and its end.
//!
//! No content is written twice. So each write and the reads that returned it form a *zone*, between the earliest end and
//! the latest start of these operations (Gibbons and Korach, Testing Shared Memories, 1997). If the end comes first, the
//! file had this content during the whole zone. So two such zones may not overlap, and nothing else may have taken effect
//! within one.

use super::history::{ContentId, RegisterAction, RegisterOperation, RegisterResult};
use std::collections::BTreeMap;
use std::time::Duration;

/// The operations that wrote or read one content.
#[derive(Debug)]
struct ContentZone<'a> {
    write: &'a RegisterOperation,
    /// The operation with the earliest end; `None` if the write failed and no read returned the content.
    first: Option<&'a RegisterOperation>,
    /// The operation with the latest start.
    last: &'a RegisterOperation,
}

impl<'a> ContentZone<'a> {
    fn new(write: &'a RegisterOperation) -> Self {
        ContentZone { write, first: write.is_answered().then_some(write), last: write }
    }

    fn add_read(&mut self, read: &'a RegisterOperation) {
        if self.first.is_none_or(|first| read.end < first.end) {
            self.first = Some(read);
        }
        if read.start > self.last.start {
            self.last = read;
        }
    }

    /// When the file certainly had this content, from the first to the last moment.
    fn certain(&self) -> Option<(Duration, Duration)> {
        let first = self.first.filter(|first| first.end < self.last.start)?;
        Some((first.end, self.last.start))
    }

    /// Whether another operation took effect while the file certainly had this content.
    fn contains(&self, other: (Duration, Duration)) -> bool {
        self.certain().is_some_and(|(start, end)| start < other.0 && other.1 < end)
    }

    fn explain(&self, what: &str, others: &[&RegisterOperation]) -> String {
        let own = self.first.into_iter().chain([self.last]);
        let lines: Vec<String> =
            own.chain(others.iter().copied()).map(|operation| format!("\n  {operation}")).collect();
        format!("{what}:{}", lines.concat())
    }
}

/// Returns a description of each violation in the operations on one file. The file exists before the first one.
pub fn violations(operations: &[&RegisterOperation]) -> Vec<String> {
    let mut found: Vec<String> = Vec::new();
    let wrong = operations.iter().filter(|operation| matches!(operation.result, RegisterResult::Wrong(_)));
    found.extend(wrong.map(|operation| format!("a wrong answer:\n  {operation}")));
    let zones = zones(operations, &mut found);
    let certain: Vec<&ContentZone<'_>> = zones.values().filter(|zone| zone.certain().is_some()).collect();
    found.extend(overlaps(&certain));
    let moments = zones.values().filter(|zone| zone.certain().is_none()).filter_map(|zone| {
        // The content was there at one moment between these two.
        zone.first.map(|first| (zone.last.start, first.end, zone.write))
    });
    let absences = operations.iter().filter(|operation| is_absence(operation));
    let moments = moments.chain(absences.map(|absence| (absence.start, absence.end, *absence)));
    for (start, end, operation) in moments {
        if let Some(zone) = certain.iter().find(|zone| zone.contains((start, end))) {
            found.push(zone.explain("an operation had no effect, or a read was stale", &[operation]));
        }
    }
    found.extend(unexplained_absences(operations, &zones));
    found
}

/// Whether the file did not exist at a moment of this operation.
fn is_absence(operation: &RegisterOperation) -> bool {
    let is_deletion = operation.action == RegisterAction::Delete && operation.result == RegisterResult::Done;
    is_deletion || operation.result == RegisterResult::NotFound
}

fn zones<'a>(operations: &[&'a RegisterOperation], found: &mut Vec<String>) -> BTreeMap<ContentId, ContentZone<'a>> {
    let mut zones = BTreeMap::new();
    for operation in operations {
        if let RegisterAction::Write(content, _) = operation.action
            && operation.result != RegisterResult::NotFound
        {
            zones.insert(content, ContentZone::new(operation));
        }
    }
    for read in operations {
        let RegisterResult::Found(content) = read.result else { continue };
        match zones.get_mut(&content) {
            Some(zone) if zone.write.start <= read.end => zone.add_read(read),
            _ => found.push(format!("a read returned content that was not written to this file before:\n  {read}")),
        }
    }
    zones
}

/// The pairs of contents that the file had at the same time.
fn overlaps(certain: &[&ContentZone<'_>]) -> Vec<String> {
    let mut sorted: Vec<_> = certain.iter().filter_map(|zone| Some((zone.certain()?, zone))).collect();
    sorted.sort_unstable_by_key(|(times, _)| *times);
    let mut found = Vec::new();
    let mut latest: Option<&((Duration, Duration), &&ContentZone<'_>)> = None;
    for zone in &sorted {
        if let Some(earlier) = latest.filter(|earlier| zone.0.0 < earlier.0.1) {
            let others: Vec<&RegisterOperation> = zone.1.first.into_iter().chain([zone.1.last]).collect();
            found.push(earlier.1.explain("a read was stale, or an acknowledged write was lost", &others));
        }
        if latest.is_none_or(|latest| latest.0.1 < zone.0.1) {
            latest = Some(zone);
        }
    }
    found
}

/// The operations that found no file, although the last deletion was before an acknowledged or seen write.
fn unexplained_absences(
    operations: &[&RegisterOperation],
    zones: &BTreeMap<ContentId, ContentZone<'_>>,
) -> Vec<String> {
    let deletions: Vec<&RegisterOperation> = operations
        .iter()
        .copied()
        .filter(|operation| operation.action == RegisterAction::Delete && operation.result != RegisterResult::NotFound)
        .collect();
    let mut found = Vec::new();
    for absence in operations.iter().filter(|operation| operation.result == RegisterResult::NotFound) {
        let written = zones.values().filter(|zone| zone.first.is_some_and(|first| first.end < absence.start));
        let latest = written.max_by_key(|zone| zone.write.start);
        let is_explained = deletions.iter().any(|deletion| {
            // A failed deletion may take effect later.
            let is_over = deletion.is_answered() && latest.is_some_and(|zone| deletion.end < zone.write.start);
            deletion.start <= absence.end && !is_over
        });
        if !is_explained {
            let others: Vec<&RegisterOperation> = latest.map(|zone| zone.write).into_iter().collect();
            let lines: Vec<String> = others.iter().map(|operation| format!("\n  {operation}")).collect();
            found.push(format!("a file was missing, but not deleted:\n  {absence}{}", lines.concat()));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::history::WriteMethod;
    use super::*;
    use RegisterResult::{Done, Failed, Found, NotFound, Wrong};

    fn content(number: u32) -> ContentId {
        ContentId { client: 1, number }
    }

    fn operation(start: u64, end: u64, action: RegisterAction, result: RegisterResult) -> RegisterOperation {
        let (start, end) = (Duration::from_secs(start), Duration::from_secs(end));
        RegisterOperation { client: 1, file: 0, start, end, action, result }
    }

    fn write(start: u64, end: u64, number: u32) -> RegisterOperation {
        operation(start, end, RegisterAction::Write(content(number), WriteMethod::Whole), Done)
    }

    fn failed_write(start: u64, end: u64, number: u32) -> RegisterOperation {
        RegisterOperation { result: Failed("no answer".to_owned()), ..write(start, end, number) }
    }

    fn read(start: u64, end: u64, number: u32) -> RegisterOperation {
        operation(start, end, RegisterAction::Read, Found(content(number)))
    }

    fn read_nothing(start: u64, end: u64) -> RegisterOperation {
        operation(start, end, RegisterAction::Read, NotFound)
    }

    fn delete(start: u64, end: u64) -> RegisterOperation {
        operation(start, end, RegisterAction::Delete, Done)
    }

    #[track_caller]
    fn assert_valid(history: &[RegisterOperation]) {
        let found = violations(&history.iter().collect::<Vec<_>>());
        assert!(found.is_empty(), "{}", found.join("\n"));
    }

    #[track_caller]
    fn assert_violation(history: &[RegisterOperation], text: &str) {
        let found = violations(&history.iter().collect::<Vec<_>>());
        assert!(found.iter().any(|found| found.contains(text)), "{found:?}");
    }

    #[test]
    fn concurrent_operations_may_take_effect_in_any_order() {
        assert_valid(&[write(0, 1, 1), write(2, 6, 2), read(3, 5, 1), read(3, 5, 2), read(7, 8, 2)]);
        assert_valid(&[write(0, 1, 1), write(2, 6, 2), write(2, 6, 3), read(7, 8, 2), read(9, 10, 2)]);
        assert_valid(&[write(0, 1, 1), delete(2, 5), read(3, 4, 1), read_nothing(3, 4), read_nothing(6, 7)]);
        assert_valid(&[write(0, 1, 1), delete(2, 5), write(3, 6, 2), read_nothing(7, 8)]);
    }

    #[test]
    fn a_stale_read_is_found() {
        assert_violation(&[write(0, 1, 1), write(2, 3, 2), read(4, 5, 1)], "stale");
        // Another client has seen the new content, so the write has taken effect, acknowledged or not.
        assert_violation(&[write(0, 1, 1), failed_write(2, 9, 2), read(3, 4, 2), read(5, 6, 1)], "stale");
        assert_violation(&[write(0, 1, 1), write(2, 9, 2), read(3, 4, 2), read(5, 6, 1), read(7, 8, 2)], "stale");
    }

    #[test]
    fn a_lost_acknowledged_write_is_found() {
        assert_violation(&[write(0, 1, 1), write(2, 3, 2), read(4, 5, 2), read(6, 7, 1)], "was lost");
        assert_violation(&[write(0, 1, 1), write(2, 3, 2), read_nothing(4, 5)], "missing");
        assert_violation(&[write(0, 1, 1), delete(2, 3), write(4, 5, 2), read_nothing(6, 7)], "missing");
        assert_violation(&[write(0, 1, 1), delete(2, 3), read(4, 5, 1)], "no effect");
    }

    #[test]
    fn a_failed_change_takes_effect_at_any_later_time_or_never() {
        assert_valid(&[write(0, 1, 1), failed_write(2, 3, 2), read(4, 5, 1), read(6, 7, 2), read(8, 9, 2)]);
        assert_valid(&[write(0, 1, 1), failed_write(2, 3, 2), write(4, 5, 3), read(6, 7, 3)]);
        let failed_delete = RegisterOperation { result: Failed("no answer".to_owned()), ..delete(2, 3) };
        assert_valid(&[write(0, 1, 1), failed_delete.clone(), read(4, 5, 1), read_nothing(6, 7)]);
        assert_violation(&[write(0, 1, 1), failed_delete, read_nothing(4, 5), read(6, 7, 1)], "stale");
    }

    #[test]
    fn wrong_answers_and_contents_of_other_files_are_found() {
        let damaged = operation(2, 3, RegisterAction::Read, Wrong("byte 7 is wrong".to_owned()));
        assert_violation(&[write(0, 1, 1), damaged], "byte 7");
        assert_violation(&[write(0, 1, 1), read(2, 3, 9)], "not written to this file");
        assert_violation(&[write(0, 1, 1), read(2, 3, 2), write(4, 5, 2)], "not written to this file before");
    }
}
