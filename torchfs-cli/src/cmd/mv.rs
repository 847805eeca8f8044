//! `torchfs mv`: renames with rename(2), or moves into a directory like mv(1).

use super::paths::{PatternScope, RemotePaths, check_distinct_names, expand_all};
use super::{TargetPath, sources_and_target};
use crate::args::{GlobalArgs, MvArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult};
use torchfs_core::Client;

pub async fn run(global: &GlobalArgs, args: MvArgs) -> CommandResult {
    let mut results = BatchResult::new("mv");
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &args.paths).await?;
    let (sources, target) = sources_and_target(&paths)?;
    let sources = expand_all(&client, sources, PatternScope::Existing, &mut results).await?;
    if sources.is_empty() {
        return results.finish();
    }
    check_distinct_names(sources.iter().filter_map(RemotePath::file_name))?;
    let target = TargetPath::find(&client, target, sources.len()).await?;
    for source in &sources {
        results.note(rename(&client, source, &target).await)?;
    }
    results.finish()
}

async fn rename(client: &Client, source: &RemotePath, target: &TargetPath) -> CommandResult {
    let target = target.path(source.file_name())?;
    let renamed = client.rename(source.bytes(), target.bytes()).await;
    renamed.map_err(|error| CommandError::from(error).context(format!("{source} to {target}")))
}
