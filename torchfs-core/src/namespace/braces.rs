//! Expands `{a,b}` and `{000..099}` as a shell and WebDataset do. Other braces are literal.

/// A list or a range, and the positions of its braces.
struct BraceGroup {
    open: usize,
    close: usize,
    choices: Vec<Vec<u8>>,
}

pub(super) fn has_braces(pattern: &[u8]) -> bool {
    first_group(pattern, 1).is_some()
}

/// What a pattern stands for, in the written order. `None` for more than `count_max`.
pub(super) fn expand_braces(pattern: &[u8], count_max: usize) -> Option<Vec<Vec<u8>>> {
    let mut done = Vec::new();
    let mut waiting = vec![pattern.to_vec()];
    while let Some(text) = waiting.pop() {
        let Some(BraceGroup { open, close, choices }) = first_group(&text, count_max + 1) else {
            done.push(text);
            continue;
        };
        if done.len() + waiting.len() + choices.len() > count_max {
            return None;
        }
        waiting.extend(choices.iter().rev().map(|choice| [&text[..open], choice, &text[close + 1..]].concat()));
    }
    Some(done)
}

/// The leftmost one. A range is cut at `choices_max`.
fn first_group(text: &[u8], choices_max: usize) -> Option<BraceGroup> {
    let mut first: Option<BraceGroup> = None;
    // For each open brace, its position and those of its commas.
    let mut opened: Vec<Vec<usize>> = Vec::new();
    let mut bytes = text.iter().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (byte, opened.last_mut()) {
            (b'\\', _) => _ = bytes.next(),
            (b'{', _) => opened.push(vec![at]),
            (b',', Some(bounds)) => bounds.push(at),
            (b'}', Some(bounds)) => {
                bounds.push(at);
                let open = bounds[0];
                if first.as_ref().is_none_or(|group| open < group.open) {
                    let parts: Vec<_> = bounds.windows(2).map(|pair| text[pair[0] + 1..pair[1]].to_vec()).collect();
                    let choices = if parts.len() > 1 { Some(parts) } else { range(&parts[0], choices_max) };
                    first = choices.map(|choices| BraceGroup { open, close: at, choices }).or(first);
                }
                opened.pop();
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
