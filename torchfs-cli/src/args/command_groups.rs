//! The commands in `torchfs --help`, grouped by who needs them.

use crate::output::wrapped;
use clap::Command;

const GROUPS: [(&str, &str); 7] = [
    ("First day", "demo up connect sync ls mount status"),
    ("Training", "stats warm pin unpin agent umount recover"),
    ("Datasets", "put get import unpack snapshot compact s3"),
    ("Files", "cat stat mkdir cp mv rm ln chmod chown du df versions undelete"),
    ("Running a cluster", "meta store node web fsck repair scrub rebalance"),
    ("Access and limits", "token tls policy quota"),
    ("Tools", "sim trace completions"),
];

/// clap has one heading for all commands, so the template lists them.
pub fn grouped(root: Command) -> Command {
    let mut lines = vec!["{about-with-newline}\n{usage-heading} {usage}\n\nCommands:".to_owned()];
    for (heading, names) in GROUPS {
        lines.push(format!(" {heading}"));
        for command in names.split(' ').filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            lines.push(wrapped(&format!("  {:<13}{about}", command.get_name()), &" ".repeat(15)));
        }
    }
    root.help_template(lines.join("\n") + "\n\nOptions:\n{options}{after-help}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn each_visible_command_is_in_one_group() {
        let mut root = grouped(crate::args::Cli::command());
        let help = root.render_help().to_string();
        for command in root.get_subcommands() {
            let count = help.matches(&format!("\n  {} ", command.get_name())).count();
            assert_eq!(count, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
    }
}
