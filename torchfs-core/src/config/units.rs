//! Sizes and times as people type them. Each has one parser, which all flags, variables and mount options use.

use crate::memory::MemoryBudget;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;
use torchfs_protocol::text::printable;

/// The minimum size of a file on most disks.
const BLOCK_BYTES: u64 = 4096;

/// A percentage is exact to one part in this many of a percent.
const PERCENT_PARTS: u64 = 1_000_000;

const DAY_SECONDS: u64 = 24 * 3600;

/// The names of each unit of time, and its milliseconds.
const TIME_UNITS: [(&[&str], u64); 6] = [
    (&["ms"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1000),
    (&["m", "min", "mins", "minute", "minutes"], 60 * 1000),
    (&["h", "hr", "hrs", "hour", "hours"], 3600 * 1000),
    (&["d", "day", "days"], DAY_SECONDS * 1000),
    (&["w", "week", "weeks"], 7 * DAY_SECONDS * 1000),
];

/// A number of bytes: `123`; `10G`, `10Gi` and `10GiB` (binary); `10GB` (decimal); `1.5T`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSize(pub u64);

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (number, unit) = split_number(text)?;
        let unit = unit.to_ascii_lowercase();
        let (letter, base) = match unit.strip_suffix("ib").or(unit.strip_suffix('i')) {
            Some(letter) => (letter, 1024u64),
            None => unit.strip_suffix('b').map_or((unit.as_str(), 1024), |letter| (letter, 1000)),
        };
        let power = ["", "k", "m", "g", "t", "p"].iter().position(|known| *known == letter);
        power.and_then(|power| scaled(number, base.pow(power as u32))).map(ByteSize).ok_or_else(|| {
            let text = shown(text);
            format!("{text} is not a size: write bytes, or a number with K, M, G, T (binary) or KB, MB, GB, TB")
        })
    }
}

/// A [`ByteSize`] that is enough for a mount or an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemorySize {
    bytes: u64,
    budget: MemoryBudget,
}

impl MemorySize {
    /// The budget of this size, or the default one.
    pub fn budget(size: Option<MemorySize>) -> MemoryBudget {
        size.map_or_else(MemoryBudget::of_process, |size| size.budget)
    }
}

impl FromStr for MemorySize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ByteSize(bytes) = text.parse()?;
        let budget = MemoryBudget::new(bytes).map_err(|error| format!("{error}; write a size like 512M or 2G"))?;
        Ok(MemorySize { bytes, budget })
    }
}

/// In the format that is parsed.
impl fmt::Display for MemorySize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.bytes)
    }
}

/// The space of a cache or a storage node: a [`ByteSize`], or a part like `12.5%` of its disk or, in the simulator, of
/// all files.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CacheSize {
    /// A number of bytes.
    Bytes(u64),
    /// A percentage of the disk, or of all files.
    Percent(f64),
}

impl CacheSize {
    /// The size in bytes, for a disk or files of `whole_bytes`.
    pub fn of(self, whole_bytes: u64) -> u64 {
        match self {
            CacheSize::Bytes(bytes) => bytes,
            CacheSize::Percent(percent) => {
                let parts = (percent * PERCENT_PARTS as f64).round() as u128;
                (u128::from(whole_bytes) * parts / u128::from(100 * PERCENT_PARTS)) as u64
            }
        }
    }

    /// Parses a size whose percentage refers to a disk. It may be smaller than a block.
    pub fn of_disk(text: &str) -> Result<Self, String> {
        CacheSize::parse(text, "a disk")
    }

    /// Parses a size whose percentage refers to all files.
    pub fn of_files(text: &str) -> Result<Self, String> {
        CacheSize::parse(text, "all files")
    }

    /// Parses a size whose percentage refers to a cache.
    pub fn of_cache(text: &str) -> Result<Self, String> {
        match CacheSize::parse(text, "the cache")? {
            CacheSize::Bytes(bytes @ 1..BLOCK_BYTES) => Err(format!(
                "{bytes} bytes are less than a disk block: write {bytes}GiB, {bytes}MiB or a part of the cache like 50%"
            )),
            size => Ok(size),
        }
    }

    fn parse(text: &str, whole: &str) -> Result<Self, String> {
        if !trimmed(text).ends_with('%') {
            return text.parse().map(|ByteSize(bytes)| CacheSize::Bytes(bytes));
        }
        let (number, unit) = split_number(text)?;
        match scaled(number, PERCENT_PARTS).filter(|parts| unit == "%" && (1..=100 * PERCENT_PARTS).contains(parts)) {
            Some(parts) => Ok(CacheSize::Percent(parts as f64 / PERCENT_PARTS as f64)),
            None => Err(format!("{} is no part of {whole}: write 1% to 100%, or a fraction like 0.5%", shown(text))),
        }
    }
}

/// In the format that is parsed.
impl fmt::Display for CacheSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CacheSize::Bytes(bytes) => write!(f, "{bytes}"),
            CacheSize::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

impl FromStr for CacheSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match CacheSize::of_disk(text)? {
            // A number without a unit means bytes. A forgotten unit would delete all cached files.
            CacheSize::Bytes(bytes @ 1..BLOCK_BYTES) => Err(format!(
                "{bytes} bytes are less than a disk block: write {bytes}GiB, {bytes}MiB or a part of the disk like 25%"
            )),
            size => Ok(size),
        }
    }
}

/// A time of at least a second, like `30s`, `10min`, `1.5h`, `1h30m` or `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeSpan(pub Duration);

impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match time(text)? {
            time if time.as_secs() == 0 => Err(format!("{} is too short: write at least 1s", shown(text))),
            time => Ok(TimeSpan(time)),
        }
    }
}

/// How long deleted files are kept: `0`, a [`TimeSpan`], or `inherit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeepTime(pub Option<Duration>);

impl FromStr for KeepTime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match trimmed(text) {
            "0" => Ok(KeepTime(Some(Duration::ZERO))),
            word if word.eq_ignore_ascii_case("inherit") => Ok(KeepTime(None)),
            _ => time(text).map(|time| KeepTime(Some(time))).map_err(|message| format!("{message}; 0; or inherit")),
        }
    }
}

/// Checks the format of a `HOST:PORT`.
pub fn address(text: &str) -> Result<(), String> {
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(()),
        _ => Err(format!("'{}' is not an address: write HOST:PORT", printable(text.as_bytes()))),
    }
}

/// Parses a number of seconds, or a time with units that is whole seconds.
pub fn seconds_in(text: &str, range: RangeInclusive<u64>) -> Result<u64, String> {
    count_in(text, range, Duration::from_secs(1), "seconds")
}

/// Parses the interval of `--watch` into seconds.
pub fn watch_seconds(text: &str) -> Result<u64, String> {
    seconds_in(text, 1..=3600)
}

/// Parses the lifetime of a token into days.
pub fn token_days(text: &str) -> Result<u32, String> {
    count_in(text, 1..=3650, Duration::from_secs(DAY_SECONDS), "days").map(|days| days as u32)
}

fn count_in(text: &str, range: RangeInclusive<u64>, unit: Duration, units: &str) -> Result<u64, String> {
    let count = trimmed(text).parse().ok().or_else(|| {
        let (time, unit) = (time(text).ok()?.as_millis(), unit.as_millis());
        time.is_multiple_of(unit).then_some((time / unit) as u64)
    });
    count.filter(|count| range.contains(count)).ok_or_else(|| {
        format!("{} is not a whole number of {units} from {} to {}", shown(text), range.start(), range.end())
    })
}

/// Parses numbers with units of time, and adds them up.
fn time(text: &str) -> Result<Duration, String> {
    let wrong = || format!("{} is no time: write a number with s, m, h or d, like 30s or 1h30m", shown(text));
    let (mut rest, mut sum_ms) = (text, None);
    loop {
        let (number, after) = split_number(rest)?;
        let (unit, after) = after.split_at(after.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(after.len()));
        if unit == "M" && sum_ms.is_none() {
            return Err(format!("{} may mean minutes or months: write min for minutes, or d for days", shown(text)));
        }
        let unit_ms = TIME_UNITS.iter().find(|(names, _)| names.iter().any(|name| name.eq_ignore_ascii_case(unit)));
        let ms = unit_ms.and_then(|(_, unit_ms)| scaled(number, *unit_ms)?.checked_add(sum_ms.unwrap_or(0)));
        let ms = ms.ok_or_else(wrong)?;
        if after.is_empty() {
            return Ok(Duration::from_millis(ms));
        }
        (rest, sum_ms) = (after, Some(ms));
    }
}

/// Splits a text into the number at its beginning and the rest, without the spaces around them.
/// Fails if a comma may be a decimal point or separate thousands.
fn split_number(text: &str) -> Result<(&str, &str), String> {
    let text = trimmed(text);
    let text = text.strip_prefix('+').unwrap_or(text);
    let (number, rest) = text.split_at(text.find(|c| !matches!(c, '0'..='9' | '.' | ',')).unwrap_or(text.len()));
    match number.split_once(',') {
        Some((whole, part)) if part.len() == 3 => {
            Err(format!("{} can be read in two ways: write {whole}{part} or {whole}.{part}", shown(number)))
        }
        _ => Ok((number, rest.trim_start())),
    }
}

/// A decimal number times `factor`, rounded down. `None` if it is no number or the product is too large.
fn scaled(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once(['.', ',']).unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    (digits.checked_mul(factor.into())? / 10u128.checked_pow(fraction.len() as u32)?).try_into().ok()
}

/// Without spaces, the end of a line, and the byte order mark of a file.
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

fn shown(text: &str) -> String {
    format!("'{}'", printable(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_type_them() {
        for text in ["1.5G", "1.5Gi", "1,5G", " 1.5 GiB\r\n", "1536mi", "1.5\u{a0}g", "\u{feff}+1.50G"] {
            assert_eq!(text.parse(), Ok(ByteSize(3 << 29)), "{text:?}");
        }
        assert_eq!("1.001KB".parse(), Ok(ByteSize(1001)), "exact, unlike a float");
        assert!("1,500G".parse::<ByteSize>().expect_err("ambiguous").contains("write 1500 or 1.500"));
        assert!("10\u{1b}G".parse::<ByteSize>().expect_err("no size").contains("'10\\u{1b}G'"));
        for bad in ["1,000,000", "1,5.2G", "1 000M", ".", "10%", "10Gib/s"] {
            assert!(bad.parse::<ByteSize>().is_err(), "{bad}");
        }
    }

    #[test]
    fn percentages_may_have_fractions() {
        for (text, bytes) in [("12.5%", 125), ("12,5 % ", 125), ("0.1%", 1), ("100%", 1000), ("29%", 290)] {
            let size: CacheSize = text.parse().expect(text);
            assert_eq!((size.of(1000), size.to_string().parse()), (bytes, Ok(size)), "{text}");
        }
        for bad in ["0%", "100.1%", "-5%", "%", "5G%"] {
            assert!(bad.parse::<CacheSize>().is_err(), "{bad}");
        }
    }

    #[test]
    fn every_time_takes_the_same_forms() {
        let hours = [("7D", 168), ("7 d", 168), ("1d\r", 24), ("1 week", 168), ("1d 12h", 36), ("2 Hours", 2)];
        let others = [("10min", 600), ("1h30m", 5400), ("1H30M", 5400), ("1.5h", 5400), ("1,5h", 5400), ("2000ms", 2)];
        for (text, seconds) in hours.map(|(text, hours)| (text, hours * 3600)).into_iter().chain(others) {
            let time = Duration::from_secs(seconds);
            assert_eq!((text.parse(), text.parse()), (Ok(TimeSpan(time)), Ok(KeepTime(Some(time)))), "{text}");
            assert_eq!(seconds_in(text, 0..=u64::MAX), Ok(seconds), "{text}");
        }
        for bad in ["", "h", "1h30", "-1h", "1h-5m", "6M", "1mo", "1y", "1.2.3h", "99999999999999999w"] {
            assert!(bad.parse::<TimeSpan>().is_err() && bad.parse::<KeepTime>().is_err(), "{bad}");
        }
        assert_eq!((token_days("7"), token_days("2w"), watch_seconds("5 ")), (Ok(7), Ok(14), Ok(5)));
        assert!(token_days("12h").is_err() && watch_seconds("1.5s").is_err() && watch_seconds("2h").is_err());
        assert_eq!(
            ("0d".parse(), "0 ".parse()),
            (Ok(KeepTime(Some(Duration::ZERO))), Ok(KeepTime(Some(Duration::ZERO))))
        );
    }
}
