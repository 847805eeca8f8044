//! [`NamePattern`]: a name with `*`, `?` and `[a-z]`, which match as in a shell.

use super::braces::has_braces;

/// The bytes that make a name a pattern.
const WILDCARDS: &[u8] = b"*?[";

/// Whether a path contains a character that may be a wildcard.
pub fn has_wildcards(path: &[u8]) -> bool {
    path.iter().any(|byte| WILDCARDS.contains(byte))
}

/// Whether a path that is read may stand for others.
pub fn may_be_pattern(path: &[u8]) -> bool {
    has_wildcards(path) || has_braces(path)
}

/// Whether a path has `**/` or braces, which only paths that are read take.
pub fn has_source_syntax(path: &[u8]) -> bool {
    path.windows(4).any(|part| part == b"/**/") || has_braces(path)
}

/// A part of a pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    /// This character.
    Literal(u32),
    /// `?`: any character.
    One,
    /// `*`: any number of characters.
    Many,
    /// `[a-z]` or `[!a-z]`: a character in one of these ranges, or in none.
    Set { ranges: Vec<(u32, u32)>, is_negated: bool },
}

/// A component of a path. A backslash makes the next character literal. A leading `.` only matches a written one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NamePattern(Vec<Part>);

impl NamePattern {
    /// Parses a component. A `[` without its `]` is literal.
    pub(crate) fn parse(component: &[u8]) -> NamePattern {
        let chars = characters(component);
        let (mut parts, mut at) = (Vec::new(), 0);
        while let Some(&first) = chars.get(at) {
            at += 1;
            let part = match char::from_u32(first) {
                Some('?') => Part::One,
                Some('*') => Part::Many,
                Some('\\') if at < chars.len() => {
                    at += 1;
                    Part::Literal(chars[at - 1])
                }
                Some('[') => match set(&chars[at..]) {
                    Some((set, length)) => {
                        at += length;
                        set
                    }
                    None => Part::Literal(first),
                },
                _ => Part::Literal(first),
            };
            parts.push(part);
        }
        NamePattern(parts)
    }

    /// The name, if the pattern matches only one.
    pub(crate) fn literal(&self) -> Option<Vec<u8>> {
        (self.prefix_parts() == self.0.len()).then(|| self.prefix())
    }

    /// The bytes with which every match begins.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        let mut prefix = Vec::new();
        for part in &self.0[..self.prefix_parts()] {
            if let Part::Literal(code) = part {
                push_character(&mut prefix, *code);
            }
        }
        prefix
    }

    fn prefix_parts(&self) -> usize {
        self.0.iter().take_while(|part| matches!(part, Part::Literal(_))).count()
    }

    /// The runs of literal characters. Each match contains them all.
    pub(super) fn literal_runs(&self) -> impl Iterator<Item = Vec<u8>> {
        let runs = self.0.split(|part| !matches!(part, Part::Literal(_)));
        runs.filter(|run| !run.is_empty()).map(|run| NamePattern(run.to_vec()).prefix())
    }

    /// Whether it has the `@` of the name of a snapshot.
    pub(crate) fn names_snapshots(&self) -> bool {
        self.0.contains(&Part::Literal('@'.into()))
    }

    /// Whether a name matches.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        if name.starts_with(b".") && self.0.first() != Some(&Part::Literal('.'.into())) {
            return false;
        }
        let (name, parts) = (characters(name), &self.0);
        let (mut at, mut part) = (0, 0);
        // The last `*`, and how much of the name it leaves to the parts behind it. Only the last one has to grow.
        let mut star: Option<(usize, usize)> = None;
        while at < name.len() {
            match parts.get(part) {
                Some(Part::Many) => {
                    star = Some((part, at));
                    part += 1;
                }
                Some(single) if single.matches(name[at]) => (at, part) = (at + 1, part + 1),
                _ => match star {
                    Some((starred, from)) => {
                        star = Some((starred, from + 1));
                        (at, part) = (from + 1, starred + 1);
                    }
                    None => return false,
                },
            }
        }
        parts[part..].iter().all(|part| *part == Part::Many)
    }
}

impl Part {
    fn matches(&self, code: u32) -> bool {
        match self {
            Part::Literal(literal) => *literal == code,
            Part::One | Part::Many => true,
            Part::Set { ranges, is_negated } => {
                ranges.iter().any(|(from, to)| (*from..=*to).contains(&code)) != *is_negated
            }
        }
    }
}

/// Parses a set behind its `[`. Returns it with its length. A `]` at its start belongs to it.
fn set(chars: &[u32]) -> Option<(Part, usize)> {
    let is = |at: usize, wanted: &[char]| chars.get(at).is_some_and(|code| wanted.iter().any(|c| *c as u32 == *code));
    let is_negated = is(0, &['!', '^']);
    let start = usize::from(is_negated);
    let mut at = start;
    let mut ranges = Vec::new();
    while at == start || !is(at, &[']']) {
        let from = *chars.get(at)?;
        if is(at + 1, &['-']) && at + 2 < chars.len() && !is(at + 2, &[']']) {
            ranges.push((from, chars[at + 2]));
            at += 3;
        } else {
            ranges.push((from, from));
            at += 1;
        }
    }
    Some((Part::Set { ranges, is_negated }, at + 1))
}

/// Numbers of bytes that are not UTF-8 follow those of all characters.
const INVALID_BYTES: u32 = char::MAX as u32 + 1;

fn characters(name: &[u8]) -> Vec<u32> {
    let mut codes = Vec::with_capacity(name.len());
    for chunk in name.utf8_chunks() {
        codes.extend(chunk.valid().chars().map(u32::from));
        codes.extend(chunk.invalid().iter().map(|byte| INVALID_BYTES + u32::from(*byte)));
    }
    codes
}

fn push_character(bytes: &mut Vec<u8>, code: u32) {
    match char::from_u32(code) {
        Some(character) => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        None => bytes.push((code - INVALID_BYTES) as u8),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, name: &str) -> bool {
        NamePattern::parse(pattern.as_bytes()).matches(name.as_bytes())
    }

    #[test]
    fn wildcards_match_as_in_a_shell() {
        let table = [
            ("*", "a", true),
            ("*", ".hidden", false),
            (".*", ".hidden", true),
            ("?hidden", ".hidden", false),
            ("a*b*c", "axxbyybzc", true),
            ("a*b*c", "axxbyybz", false),
            ("*.ckpt", "step-10.ckpt", true),
            ("*.ckpt", "step-10.ckpt.tmp", false),
            ("run-?", "run-é", true),
            ("run-?", "run-12", false),
            ("run-[0-3]", "run-2", true),
            ("run-[0-3]", "run-4", false),
            ("run-[!0-3]", "run-4", true),
            ("run-[]x-]", "run-]", true),
            ("run-[]x-]", "run--", true),
            ("run-[1", "run-[1", true),
            (r"a\*b", "a*b", true),
            (r"a\*b", "axb", false),
            ("**", "abc", true),
            ("a", "ab", false),
        ];
        for (pattern, name, expected) in table {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
        assert!(NamePattern::parse(b"\xff?").matches(b"\xff\xfe"), "names need not be UTF-8");
    }

    #[test]
    fn a_pattern_of_stars_takes_no_exponential_time() {
        assert!(!matches(&"*a".repeat(120), &"a".repeat(119)));
    }

    #[test]
    fn the_prefix_narrows_the_listing() {
        let pattern = |text: &[u8]| NamePattern::parse(text);
        assert_eq!(pattern(b"run-\xff\\*1*").prefix(), b"run-\xff*1");
        assert_eq!(pattern(b"run-*").literal(), None);
        assert_eq!(pattern(br"a\*b").literal(), Some(b"a*b".to_vec()));
        assert!(has_wildcards(b"/a/[x]") && !has_wildcards(b"/a/x"));
    }
}
