//! Names in messages and in suggested commands. A name stays text: it neither controls a terminal nor runs in a shell.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Whether a terminal acts on a character instead of showing it: C0 and C1 controls, line separators, and the marks that
/// change the direction of text.
pub fn controls_terminal(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Converts bytes to text for messages: invalid UTF-8 is replaced, characters that control a terminal are escaped.
pub fn printable(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for c in String::from_utf8_lossy(bytes).chars() {
        if controls_terminal(c) { text.extend(c.escape_default()) } else { text.push(c) }
    }
    text
}

/// Quotes an argument of a suggested command for the shell, if necessary.
///
/// ```
/// use torchfs_protocol::text::shell_quoted;
/// assert_eq!(shell_quoted("/data"), "/data");
/// assert_eq!(shell_quoted("/a;echo b"), "'/a;echo b'");
/// ```
pub fn shell_quoted(argument: impl AsRef<OsStr>) -> String {
    shell_quoted_bytes(argument.as_ref().as_bytes())
}

/// [`shell_quoted`] for bytes. Characters that control a terminal and invalid UTF-8 become `$'\n'` or `$'\377'`.
pub fn shell_quoted_bytes(argument: &[u8]) -> String {
    let plain = |c: char| c.is_alphanumeric() || "+,-./:=@_%".contains(c);
    if let Ok(text) = std::str::from_utf8(argument)
        && !text.is_empty()
        && text.chars().all(plain)
    {
        return text.to_owned();
    }
    let mut quoted = String::from("'");
    for chunk in argument.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\'' => quoted.push_str("'\\''"),
                '\n' => escaped(&mut quoted, "\\n"),
                '\t' => escaped(&mut quoted, "\\t"),
                c if controls_terminal(c) => octal(&mut quoted, c.encode_utf8(&mut [0; 4]).as_bytes()),
                c => quoted.push(c),
            }
        }
        octal(&mut quoted, chunk.invalid());
    }
    quoted.push('\'');
    quoted
}

fn octal(quoted: &mut String, bytes: &[u8]) {
    bytes.iter().for_each(|byte| escaped(quoted, &format!("\\{byte:03o}")));
}

/// Ends the quotes for a `$'...'`, or continues the one before.
fn escaped(quoted: &mut String, escape: &str) {
    if quoted.ends_with("''") && !quoted.ends_with("\\''") {
        quoted.truncate(quoted.len() - 2);
    } else {
        quoted.push_str("'$'");
    }
    quoted.push_str(escape);
    quoted.push_str("''");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direction_overrides_and_c1_controls_are_escaped() {
        assert_eq!(printable("a\u{202e}b\u{9b}\r größe שלום".as_bytes()), "a\\u{202e}b\\u{9b}\\r größe שלום");
        assert_eq!(shell_quoted("a\u{202e}b"), "'a'$'\\342\\200\\256''b'");
    }

    #[test]
    fn a_shell_reads_back_every_sequence_of_three_odd_characters() {
        let odd: [&[u8]; 9] = [b"'", b"\\", b"\n", b"\xff", "\u{202e}".as_bytes(), b";", b"$", b" ", b"a"];
        let names: Vec<Vec<u8>> = (0..729).map(|n| [odd[n % 9], odd[n / 9 % 9], odd[n / 81]].concat()).collect();
        let quoted: Vec<String> = names.iter().map(|name| shell_quoted_bytes(name)).collect();
        assert!(!quoted.concat().contains(controls_terminal));
        let script = format!("printf '%s\\0' {}", quoted.join(" "));
        let output = std::process::Command::new("bash").args(["-c", &script]).output().expect("bash runs");
        assert_eq!(output.stdout, [names.join(&0), vec![0]].concat());
    }
}
