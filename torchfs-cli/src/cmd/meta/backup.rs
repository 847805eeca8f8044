//! `torchfs meta backup`, `restore` and `confirm-restore`.

use crate::args::GlobalArgs;
use crate::cmd::{blocking, connect, endpoint, make_files_private};
use crate::exit::CommandResult;
use crate::output::short_time_text;
use crate::progress::ProgressDisplay;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use torchfs_core::admin;
use torchfs_meta::backup::{self, RestoredNode};
use torchfs_protocol::text::shell_quoted;
use torchfs_transfer::Progress;

pub async fn save(global: &GlobalArgs, file: &Path) -> CommandResult {
    let client = connect(global).await?;
    let progress = Arc::<Progress>::default();
    let display = ProgressDisplay::start("saving", progress.clone(), global);
    let saved = backup::save_with_progress(admin::backup_source(&client), file, &progress.bytes).await?;
    drop(display);
    if !global.quiet {
        announce!(
            "{} has all metadata up to entry {} ({})",
            file.display(),
            saved.entry,
            short_time_text(saved.created)
        );
    }
    Ok(())
}

pub async fn restore(global: &GlobalArgs, file: PathBuf, data: PathBuf) -> CommandResult {
    make_files_private();
    let directory = data.clone();
    let restored = blocking(move || Ok(backup::restore(&file, &directory)?)).await?;
    let RestoredNode { id, addr, backup, others } = restored;
    remark!(global, "restored the metadata of {} (entry {})", short_time_text(backup.created), backup.entry);
    remark!(global, "start the node, with its present address:");
    let (listen, peers, data) = (shell_quoted(&addr), shell_quoted(format!("{id}={addr}")), shell_quoted(&data));
    print_result!("torchfs meta --id {id} --listen {listen} --peers {peers} --data {data}")?;
    others.iter().for_each(|addr| remark!(global, "then add a node: torchfs meta add {}", shell_quoted(addr)));
    remark!(global, "storage nodes delete nothing until `torchfs meta confirm-restore`");
    remark!(global, "earlier tokens work once all of the storage nodes run, which know the revoked ones");
    remark!(global, "machines that were admitted after the backup need a new token once the restore is confirmed");
    Ok(())
}

pub async fn confirm(global: &GlobalArgs) -> CommandResult {
    let has_tokens = endpoint(global).await?.uses_tls();
    let restored = admin::confirm_restore(&connect(global).await?).await?;
    if restored.is_some() && has_tokens && !global.quiet {
        note!("machines that were admitted after the backup need a new token now");
    }
    Ok(())
}
