//! `torchfs agent status`: all agents of this user on this machine, and the queues that wait for `torchfs recover`.

use super::{CACHE_DIR_PREFIX, RunningAgent, unusual_cache_dirs};
use crate::args::GROUP_VARIABLE;
use crate::exit::{BatchResult, CommandResult};
use crate::output::{self, counted, json, printable, size_text};
use serde_json::Value;
use std::io::Write;
use std::path::Path;
use torchfs_agent::AgentDirectory;
use torchfs_core::client::unsaved_writes;
use torchfs_core::config;
use torchfs_protocol::private_dir;
use torchfs_protocol::text::shell_quoted;

pub async fn status(as_json: bool) -> CommandResult {
    let (own, mut results, mut agents) = (AgentDirectory::of_user()?, BatchResult::new("agent"), Vec::new());
    for (files, found) in RunningAgent::of_machine().await? {
        match found {
            Ok(mut agent) => agents.extend(agent.connection.stats::<Value>().await.ok().map(|stats| (agent, stats))),
            Err(failure) if files.socket().starts_with(own.path()) => results.note(Err(failure))?,
            // The agent of another job must not fail the scripts of this one.
            Err(failure) => drop(failure.report("agent")),
        }
    }
    let mut out = output::stdout();
    if as_json {
        let listed = agents.iter().map(|(agent, stats)| {
            json::object! { #[serde(flatten)] agent: agent.json(), write_back: &stats["write_back"] }
        });
        json::write(&mut out, &listed.collect::<Vec<_>>())?;
    } else {
        if agents.is_empty() {
            writeln!(out, "no agent of this user runs on this machine; Python starts one when it needs it")?;
        }
        agents.iter().try_for_each(|(agent, stats)| write_agent(&mut out, agent, stats))?;
        write_left_queues(&mut out, &agents)?;
    }
    out.flush()?;
    results.finish()
}

fn write_agent(out: &mut impl Write, agent: &RunningAgent, stats: &Value) -> CommandResult {
    let number = |part: &str, field: &str| stats[part][field].as_u64().unwrap_or(0);
    let (socket, log, info) = (agent.files.socket().display(), agent.files.log(), agent.info());
    let others = counted(number("agent", "connections").saturating_sub(1), "connection", "connections");
    writeln!(out, "process {} (torchfs {}) has {others}", agent.connection.pid(), info.version)?;
    writeln!(out, "  cluster  {} at {}", info.cluster, info.metadata_addrs.join(","))?;
    let (used, limit) = (size_text(number("cache", "used_bytes")), size_text(number("cache", "limit_bytes")));
    writeln!(out, "  cache    {used} of {limit} in {}", info.cache_dir.as_deref().unwrap_or_default())?;
    if let Some(name) = info.settings.get(GROUP_VARIABLE) {
        let nodes = counted(number("cache_group", "nodes"), "node", "nodes");
        let [held, size] = ["held_bytes", "size_bytes"].map(|field| size_text(number("cache_group", field)));
        writeln!(out, "  group    {} with {nodes}; this one holds {held} of {size}", printable(name.as_bytes()))?;
    }
    writeln!(out, "  socket   {socket}\n  log      {}", log.display())?;
    if let Some(refusal) = stats["write_back"]["refusal"].as_str() {
        writeln!(out, "  refuses  some changes and syncs: {}", printable(refusal.as_bytes()))?;
    }
    Ok(())
}

/// Names the caches with a lost or refused queue that no running agent reports.
fn write_left_queues(out: &mut impl Write, agents: &[(RunningAgent, Value)]) -> CommandResult {
    let usual = config::cache_root().and_then(|root| private_dir::list(&root)).unwrap_or_default();
    let mut dirs = [usual, unusual_cache_dirs().unwrap_or_default()].concat();
    dirs.retain(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with(CACHE_DIR_PREFIX)));
    dirs.sort();
    dirs.dedup();
    for dir in dirs {
        let is_reported = agents.iter().any(|(agent, stats)| {
            let cache_dir = agent.info().cache_dir.as_deref().unwrap_or_default();
            Path::new(cache_dir).starts_with(&dir) && stats["write_back"]["refusal"].is_string()
        });
        if !is_reported && unsaved_writes(&dir).is_ok_and(|saved| saved.iter().any(|entry| entry.is_queue())) {
            let command = format!("torchfs recover --cache-dir {}", shell_quoted(&dir));
            writeln!(
                out,
                "an agent has lost or saved queued changes, so their directories refuse changes: see `{command}`"
            )?;
        }
    }
    Ok(())
}
