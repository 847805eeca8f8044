//! Expands `{a,b}` and `{000..099}` as a shell and WebDataset do. Other braces are literal.

/// The most text that an expansion makes, its steps included. It bounds memory and time for any length of a pattern.
pub(super) const EXPANDED_BYTES_MAX: usize = 16 << 20;

/// Two ends and a step.
const RANGE_BYTES_MAX: usize = 3 * 18 + 4;

pub(super) fn has_braces(pattern: &[u8]) -> bool {
    first_group(pattern).is_some()
}

/// What a pattern stands for, in the written order. `None` for more than `count_max`, or for too much text.
pub(super) fn expand_braces(pattern: &[u8], count_max: usize) -> Option<Vec<Vec<u8>>> {
    let mut done = Vec::new();
    let mut waiting = vec![pattern.to_vec()];
    let mut bytes = 0;
    while let Some(text) = waiting.pop() {
        let Some(bounds) = first_group(&text) else {
            done.push(text);
            continue;
        };
        let before = &text[..bounds[0]];
        let after = &text[bounds[bounds.len() - 1] + 1..];
        let mut choices = Vec::from_iter(bounds.windows(2).map(|pair| text[pair[0] + 1..pair[1]].to_vec()));
        if let [only] = &choices[..] {
            choices = range(only, count_max + 1)?;
        }
        bytes += choices.iter().map(|choice| before.len() + choice.len() + after.len()).sum::<usize>();
        if done.len() + waiting.len() + choices.len() > count_max || bytes > EXPANDED_BYTES_MAX {
            return None;
        }
        waiting.extend(choices.iter().rev().map(|choice| [before, choice, after].concat()));
    }
    Some(done)
}

/// The positions of the braces and commas of the leftmost list or range.
fn first_group(text: &[u8]) -> Option<Vec<usize>> {
    let mut first: Option<Vec<usize>> = None;
    // For each open brace, its position and those of its commas.
    let mut opened: Vec<Vec<usize>> = Vec::new();
    let mut bytes = text.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, opened.last_mut()) {
            (b'\\', _) => _ = bytes.next(),
            (b'{', _) => opened.push(vec![at]),
            (b',', Some(bounds)) => bounds.push(at),
            (b'}', Some(_)) => {
                let mut bounds = opened.pop()?;
                bounds.push(at);
                let inside = &text[bounds[0] + 1..at];
                let is_group = bounds.len() > 2 || (inside.len() <= RANGE_BYTES_MAX && range(inside, 0).is_some());
                if is_group && first.as_ref().is_none_or(|first| bounds[0] < first[0]) {
                    first = Some(bounds);
                }
            }
            _ => {}
        }
    }
    first
}

/// The values of `FIRST..LAST` or `FIRST..LAST..STEP`, which are numbers or letters.
fn range(text: &[u8], choices_max: usize) -> Option<Vec<Vec<u8>>> {
    let (first, rest) = str::from_utf8(text).ok()?.split_once("..")?;
    let (last, step) = rest.split_once("..").unwrap_or((rest, "1"));
    let step = number(step)?.max(1);
    let values = |from: u64, to: u64| {
        let value = move |at: u64| if from <= to { from + at * step } else { from - at * step };
        (0..=from.abs_diff(to) / step).map(value).take(choices_max)
    };

    match (first.as_bytes(), last.as_bytes()) {
        (&[from @ b'a'..=b'z'], &[to @ b'a'..=b'z']) | (&[from @ b'A'..=b'Z'], &[to @ b'A'..=b'Z']) => {
            Some(values(from.into(), to.into()).map(|letter| vec![letter as u8]).collect())
        }
        _ => {
            let is_padded = [first, last].iter().any(|end| end.len() > 1 && end.starts_with('0'));
            let width = if is_padded { first.len().max(last.len()) } else { 0 };
            Some(values(number(first)?, number(last)?).map(|value| format!("{value:0width$}").into_bytes()).collect())
        }
    }
}

fn number(text: &str) -> Option<u64> {
    text.parse().ok().filter(|_| text.len() <= 18 && !text.starts_with('+'))
}
