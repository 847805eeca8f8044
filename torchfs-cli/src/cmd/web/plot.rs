//! The plots of the page: cache hits and waiting by epoch, as stacked bars in SVG.

use super::html::{Html, remark};
use crate::cmd::stats::epochs::{by_order, hits_text, last_whole, number_text, verdict};
use crate::cmd::stats::waste;
use crate::output::{count_text, micros_text};
use torchfs_core::cache::{EpochRow, EpochStats, TrafficWaste};

/// Most orders with a plot, and most epochs in it: the latest ones.
const ORDERS_MAX: usize = 4;
const EPOCHS_MAX: usize = 48;

/// Most bars that have their value above them, and most numbers of epochs below a plot.
const LABELS_MAX: usize = 8;

/// The area of the bars, in a picture of 520 by 180.
const LEFT: f64 = 60.0;
const WIDTH: f64 = 452.0;
const BOTTOM: f64 = 156.0;
const HEIGHT: f64 = 136.0;
const BAR_WIDTH_MAX: f64 = 44.0;

/// What a plot shows.
struct EpochMeasure {
    title: &'static str,
    /// The name and the class of each part of a bar, from the bottom.
    parts: [(&'static str, &'static str); 3],
    values: fn(&EpochStats) -> [u64; 3],
    value_text: fn(u64) -> String,
    /// The text above a bar.
    label: fn(&EpochStats) -> String,
    /// Whether each bar is its own whole. Otherwise all have one scale.
    is_share: bool,
}

const HITS: EpochMeasure = EpochMeasure {
    title: "Cache hits",
    parts: [("hits", "good"), ("late", "warning"), ("missed", "bad")],
    values: |epoch| [epoch.hits, epoch.late, epoch.misses],
    value_text: count_text,
    label: hits_text,
    is_share: true,
};

const WAITING: EpochMeasure = EpochMeasure {
    title: "Waiting of all readers",
    parts: [("storage", "plain"), ("metadata", "second"), ("file access", "third")],
    values: |epoch| [epoch.reader_time.storage_us, epoch.reader_time.metadata_us, epoch.reader_time.mount_us],
    value_text: micros_text,
    label: |epoch| micros_text(epoch.reader_time.waited_us()),
    is_share: false,
};

/// Both plots for each order, with the conclusion of `torchfs stats --epochs`.
pub fn epochs(rows: &[EpochRow]) -> Html {
    let mut orders = Vec::new();
    for (name, mut rows) in by_order(rows).into_iter().rev() {
        // An order that is only announced has nothing to show.
        rows.retain(|row| row.stats.opens > 0);
        let Some(last) = last_whole(&rows) else { continue };
        let epochs: Vec<EpochStats> = rows.iter().map(|row| row.stats).collect();
        let latest = &epochs[epochs.len().saturating_sub(EPOCHS_MAX)..];
        orders.push(html!(
            "{}<div class=\"columns\">{}{}</div>{}",
            name.map(|name| html!("<h3>{}</h3>", name)).unwrap_or_default(),
            plot(&HITS, latest),
            plot(&WAITING, latest),
            remark(&verdict(last)),
        ));
        if orders.len() == ORDERS_MAX {
            break;
        }
    }
    orders.extend(TrafficWaste::of_epochs(rows).map(|found| remark(&waste::verdict(found))));
    if orders.is_empty() { remark("No file was opened for reading yet.") } else { orders.into_iter().collect() }
}

fn plot(measure: &EpochMeasure, epochs: &[EpochStats]) -> Html {
    let total = |epoch: &EpochStats| (measure.values)(epoch).into_iter().fold(0, u64::saturating_add);
    let top = round_up(epochs.iter().map(total).max().unwrap_or(0));
    let mut shapes = Vec::new();
    for halves in 0..=2u32 {
        let y = BOTTOM - HEIGHT * f64::from(halves) / 2.0;
        let text = match halves {
            0 => "0".to_owned(),
            _ if measure.is_share => format!("{} %", halves * 50),
            _ => (measure.value_text)(top / 2 * u64::from(halves)),
        };
        shapes.push(html!("<line x1=\"{}\" x2=\"{}\" y1=\"{}\" y2=\"{}\"/>", LEFT, LEFT + WIDTH, y, y));
        shapes.push(html!("<text class=\"scale\" x=\"{}\" y=\"{}\">{}</text>", LEFT - 6.0, y + 4.0, text));
    }
    let step = WIDTH / epochs.len().max(1) as f64;
    let width = (step * 0.7).min(BAR_WIDTH_MAX);
    for (at, epoch) in epochs.iter().enumerate() {
        let (middle, number) = (LEFT + step * (at as f64 + 0.5), number_text(epoch));
        let whole = if measure.is_share { total(epoch).max(1) } else { top };
        let mut y = BOTTOM;
        for (value, (name, class)) in (measure.values)(epoch).into_iter().zip(measure.parts) {
            if value == 0 {
                continue;
            }
            let height = HEIGHT * value as f64 / whole as f64;
            y -= height;
            shapes.push(html!(
                "<rect class=\"{}\" x=\"{}\" y=\"{}\" width=\"{}\" height=\"{}\">\
                 <title>epoch {}, {}: {}</title></rect>",
                class,
                rounded(middle - width / 2.0),
                rounded(y),
                rounded(width),
                rounded(height),
                number,
                name,
                (measure.value_text)(value),
            ));
        }
        if epochs.len() <= LABELS_MAX {
            shapes.push(label(middle, y - 5.0, &(measure.label)(epoch)));
        }
        if at.is_multiple_of(epochs.len().div_ceil(LABELS_MAX)) {
            shapes.push(label(middle, BOTTOM + 17.0, &number));
        }
    }
    let legend = measure.parts.iter().map(|(name, class)| html!("<span class=\"state {}\">{}</span>", class, name));
    html!(
        "<figure><figcaption><b>{}</b>{}</figcaption><svg viewBox=\"0 0 520 180\" role=\"img\" \
         aria-label=\"{} by epoch\">{}<text class=\"scale\" x=\"{}\" y=\"{}\">epoch</text></svg></figure>",
        measure.title,
        legend.collect::<Html>(),
        measure.title,
        shapes.into_iter().collect::<Html>(),
        LEFT - 6.0,
        BOTTOM + 17.0,
    )
}

fn label(x: f64, y: f64, text: &str) -> Html {
    html!("<text x=\"{}\" y=\"{}\">{}</text>", rounded(x), rounded(y), text)
}

fn rounded(coordinate: f64) -> String {
    format!("{coordinate:.1}")
}

/// The top of a scale: an even digit or 10, times a power of ten.
fn round_up(value: u64) -> u64 {
    let step = 10u64.pow(value.max(1).ilog10()).saturating_mul(2);
    value.max(1).div_ceil(step).saturating_mul(step)
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_core::cache::ReaderTime;
    use torchfs_core::policy::OrderName;

    fn row(number: u64, hits: u64, storage_us: u64) -> EpochRow {
        let reader_time = ReaderTime { storage_us, ..ReaderTime::default() };
        let stats = EpochStats { epoch: Some(number), opens: 100, hits, reader_time, ..EpochStats::default() };
        let mut row = EpochRow::default();
        (row.name, row.stats) =
            (Some(OrderName::new("<b>").expect("a name")), EpochStats { misses: 100 - hits, ..stats });
        row
    }

    #[test]
    fn bars_are_as_high_as_their_values() {
        let page = epochs(&[row(0, 25, 4_000_000), row(1, 100, 1_000_000)]).into_markup();
        for bar in [
            "height=\"34.0\"><title>epoch 0, hits: 25<",
            "height=\"102.0\"><title>epoch 0, missed: 75<",
            "height=\"136.0\"><title>epoch 1, hits: 100<",
            "height=\"136.0\"><title>epoch 0, storage: 4.0 s<",
            "height=\"34.0\"><title>epoch 1, storage: 1.0 s<",
        ] {
            assert!(page.contains(bar), "{bar} in {page}");
        }
        assert!(page.contains("<h3>&lt;b&gt;</h3>"), "{page}");
    }

    #[test]
    fn a_long_run_shows_its_latest_epochs_also_without_waiting() {
        let page = epochs(&(0..1000).map(|number| row(number, 100, 0)).collect::<Vec<_>>()).into_markup();
        assert_eq!(page.matches("<rect").count(), EPOCHS_MAX);
        assert!(page.contains("epoch 999, ") && !page.contains("NaN"), "{page}");
        assert!(epochs(&[]).into_markup().contains("No file was opened"));
    }

    #[test]
    fn a_scale_ends_at_a_round_number() {
        assert_eq!([0, 1, 7, 10, 3_100, 99_999, u64::MAX].map(round_up), [2, 2, 8, 20, 4_000, 100_000, u64::MAX]);
    }
}
