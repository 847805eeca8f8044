//! The cluster of a command, and the hints if there is none or if it does not answer.

use crate::args::{GlobalArgs, address};
use crate::exit::{CommandError, CommandResult};
use crate::output::shell_quoted;
use std::os::unix::ffi::OsStrExt;
use std::sync::OnceLock;
use torchfs_core::config;
use torchfs_protocol::security::{ClusterContext, Keyring};

/// How hints begin a command, if the cluster of this command is not the one that `torchfs` alone uses.
static PROGRAM: OnceLock<String> = OnceLock::new();

/// Notes the cluster of this command, so that commands in hints use it too.
pub fn note_cluster(global: &GlobalArgs) {
    let default = config::metadata_addrs(&[]).unwrap_or_default();
    let used = given_metas(global);
    if !used.is_empty() && !used.iter().any(|addr| default.contains(addr)) {
        PROGRAM.get_or_init(|| format!("torchfs --meta {}", shell_quoted(used.join(",").as_bytes())));
    }
}

/// The beginning of a command in a hint.
pub fn program() -> &'static str {
    PROGRAM.get().map_or("torchfs", String::as_str)
}

/// The metadata addresses from `--meta` or the environment, else those of the default cluster.
pub fn metas(global: &GlobalArgs) -> CommandResult<Vec<String>> {
    for addr in given_metas(global) {
        address(&addr).map_err(|message| CommandError::usage(format!("--meta: {message}")))?;
    }
    Ok(config::metadata_addrs(&global.meta)?)
}

/// The metadata addresses from `--meta` or the environment.
pub fn given_metas(global: &GlobalArgs) -> Vec<String> {
    config::named_addrs(&global.meta)
}

/// What to do if the cluster does not answer. If the user did not name it, another one may be meant.
pub fn unreachable_hint(global: &GlobalArgs) -> String {
    if !global.meta.is_empty() {
        return "check that the cluster runs and that --meta lists its metadata nodes".to_owned();
    }
    let given = given_metas(global);
    if !given.is_empty() {
        let given = given.join(",");
        return format!("check that the cluster runs; TORCHFS_META={given} names it, and --meta ADDR another one");
    }
    let contexts = Keyring::of_user().and_then(|keyring| keyring.contexts()).unwrap_or_default();
    let Some((default, others)) = contexts.split_first() else { return "check that the cluster runs".to_owned() };
    format!("{} is the default cluster{}; {}", default.metadata_addrs.join(","), start(default), choice(others))
}

/// How to start the cluster, if this machine ran it.
pub fn start(context: &ClusterContext) -> String {
    match &context.data_dir {
        Some(data) if context.is_stopped => {
            format!(", which does not run: `torchfs up --data {}` starts it", shell_quoted(data.as_os_str().as_bytes()))
        }
        _ => String::new(),
    }
}

/// How to use another cluster.
fn choice(others: &[ClusterContext]) -> String {
    let commands: Vec<String> = others
        .iter()
        .filter_map(|context| {
            Some(format!("`torchfs connect --default {}`", shell_quoted(context.metadata_addrs.first()?.as_bytes())))
        })
        .collect();
    match commands.is_empty() {
        true => "`torchfs connect HOST:PORT,...` or `torchfs connect TOKEN` chooses another one".to_owned(),
        false => format!("{} chooses another one, and --meta ADDR does so for one command", commands.join(" or ")),
    }
}
