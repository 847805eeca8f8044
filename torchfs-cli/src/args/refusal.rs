//! The message for a command line that clap refuses. It repeats no token, and no value controls the terminal.

use crate::exit::Exit;
use crate::output::{printable, without_tokens};
use clap::error::{ContextKind, ContextValue};
use std::process::ExitCode;

/// Prints the error, or the help that the command line asks for.
pub fn report_refusal(mut error: clap::Error) -> ExitCode {
    if !error.use_stderr() {
        error.exit();
    }
    // A damaged token is a secret too, and has no form by which it could be found.
    let is_token =
        matches!(error.get(ContextKind::InvalidArg), Some(ContextValue::String(arg)) if arg.contains("TOKEN"));
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidSubcommand, ContextKind::InvalidValue] {
        let shown = match error.get(kind) {
            Some(ContextValue::String(text)) if is_token && kind == ContextKind::InvalidValue && !text.is_empty() => {
                "...".to_owned()
            }
            Some(ContextValue::String(text)) => printable(text.as_bytes()),
            _ => continue,
        };
        error.insert(kind, ContextValue::String(shown));
    }
    let text = error.render().to_string();
    let hidden = without_tokens(&text);
    if hidden == text && !text.contains(|c| c != '\n' && torchfs_protocol::text::controls_terminal(c)) {
        // With colours.
        error.exit();
    }
    note!("{}", hidden.trim_end());
    Exit::Usage.into()
}
