//! What the messages of the library and the commands share: numbers and times as text, and hints in errors.

use crate::error::Error;
use std::error::Error as _;
use std::fmt;
use std::time::Duration;
use torchfs_protocol::meta::Timestamp;

/// What the user can do about an error. It is the end of the error's text.
#[derive(Debug)]
struct Hint(String);

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Hint {}

/// Appends to an error what the user can do next.
pub(crate) fn hinted(error: Error, hint: impl Into<String>) -> Error {
    Error::caused(error.kind(), error.to_string(), Hint(hint.into())).with_detail(error.detail())
}

/// What helps if an erasure code needs more storage nodes than these.
pub(crate) fn more_nodes_hint(nodes: usize) -> String {
    let start = "start more storage nodes with `torchfs store`";
    let (data, parity) = match nodes {
        ..2 => return start.to_owned(),
        2..4 => (nodes - 1, 1),
        _ => (nodes.min(6) - 2, 2),
    };
    format!(
        "run `torchfs policy set / --ec {data}+{parity}` (or name the directory that sets the erasure code), or {start}"
    )
}

/// The text of an error without its hint, and the hint. Commands print it on a line of its own.
pub fn split_hint(error: &Error) -> (String, Option<&str>) {
    let hint = error.source().and_then(|source| source.downcast_ref::<Hint>()).map(|hint| hint.0.as_str());
    let mut text = error.to_string();
    text.truncate(text.len() - hint.map_or(0, |hint| ": ".len() + hint.len()));
    (text, hint)
}

/// Whether an operation has failed because another client did not store its write-back queue in time.
pub fn is_blocked_by_holder(error: &Error) -> bool {
    torchfs_protocol::holder_waits::blocking_holder(error).is_some()
}

/// `532 B`, `12.3 MiB`: three digits and a binary unit.
pub fn size_text(bytes: u64) -> String {
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut value = bytes as f64;
    let mut unit = "B";
    for next in ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"] {
        if value < 999.5 {
            break;
        }
        value /= 1024.0;
        unit = next;
    }
    let decimals = if value < 9.995 {
        2
    } else if value < 99.95 {
        1
    } else {
        0
    };
    format!("{value:.decimals$} {unit}")
}

/// `42 s`, `9 min`, `2 h 01 min`. Rounded up, so that unfinished work never shows 0 s.
pub fn duration_text(duration: Duration) -> String {
    match duration.as_secs_f64().ceil() as u64 {
        seconds @ 0..=89 => format!("{seconds} s"),
        seconds @ 90..=5399 => format!("{} min", (seconds + 30) / 60),
        seconds @ 259_200.. => format!("{} days", (seconds + 43_200) / 86_400),
        seconds => format!("{} h {:02} min", seconds / 3600, seconds / 60 % 60),
    }
}

/// `1,234,567`.
pub fn count_text(count: u64) -> String {
    let digits = count.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// `1 miss`, `1,234 misses`.
pub fn counted(count: u64, one: &str, many: &str) -> String {
    format!("{} {}", count_text(count), if count == 1 { one } else { many })
}

/// `2026-11-22T01:02:03Z` in UTC, with nanoseconds if they are not zero.
pub fn time_text(time: Timestamp) -> String {
    let (year, month, day) = civil_date(time.seconds.div_euclid(86_400));
    let second = time.seconds.rem_euclid(86_400);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    let nanos = if time.nanos == 0 { String::new() } else { format!(".{:09}", time.nanos) };
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{nanos}Z")
}

/// `2026-11-22 01:02`, for listings.
pub fn short_time_text(time: Timestamp) -> String {
    let text = time_text(Timestamp { nanos: 0, ..time });
    let minutes = text.len() - ":00Z".len();
    text[..minutes].replace('T', " ")
}

/// The proleptic Gregorian date of a day counted from 1970-01-01, by 400-year cycles that start on a 1 March.
fn civil_date(days: i64) -> (i64, i64, i64) {
    let days = days + 719_468;
    let cycle = days.div_euclid(146_097);
    let day = days.rem_euclid(146_097);
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let day_of_year = day - (365 * year + year / 4 - year / 100);
    let march_month = (5 * day_of_year + 2) / 153;
    let day_of_month = day_of_year - (153 * march_month + 2) / 5 + 1;
    let month = if march_month < 10 { march_month + 3 } else { march_month - 9 };
    (cycle * 400 + year + i64::from(month <= 2), month, day_of_month)
}
