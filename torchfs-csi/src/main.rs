//! TorchFS volumes for Kubernetes: the CSI driver of a node, the process of a mount pod, and the controller of claims.
//!
//! The crate links no other part of TorchFS: it runs the program `torchfs`. Its errors are gRPC statuses, whose
//! messages become events. See docs/operations/csi-volumes.md of the repository.

mod api;
mod controller;
mod cpu_weight;
mod error;
mod keeper;
mod mount_directory;
mod mount_table;
mod node;
mod program;
mod quantity;
mod release_change;
mod settings;
mod supervisor;
mod uninstall;

use clap::Parser;
use std::io::IsTerminal;
use std::process::ExitCode;
#[cfg(test)]
use torchfs_test_features as _;
use tracing_subscriber::EnvFilter;

/// TorchFS volumes for Kubernetes. The Helm chart starts these commands.
#[derive(Parser)]
#[command(version)]
enum DriverCommand {
    /// Serve the kubelet of this node: start mount pods, and bind their mounts into other pods
    Node(node::NodePluginArgs),
    /// Give claims their directories, quotas and tokens
    Controller(controller::ControllerArgs),
    /// Run one mount, until it is told to end and no pod uses it
    Mount(supervisor::SupervisorArgs),
    /// Hold the mount of `mount` while that restarts
    Keep(keeper::KeeperArgs),
    /// Fail if pods use volumes
    CheckUnused(uninstall::CheckUnusedArgs),
    /// Fail if a change of the release would alter what Kubernetes or the stored data cannot follow
    CheckFixed(release_change::CheckFixedArgs),
    /// Print the pods of a StatefulSet beyond a number, if they have a claim
    SurplusPods(release_change::SurplusPodsArgs),
}

fn main() -> ExitCode {
    let command = DriverCommand::parse();
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_target(false);
    log.with_ansi(std::io::stderr().is_terminal()).with_writer(std::io::stderr).init();
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{}", error.message());
            ExitCode::FAILURE
        }
    }
}

fn run(command: DriverCommand) -> error::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = match command {
        DriverCommand::Node(args) => runtime.block_on(node::run(args)),
        DriverCommand::Controller(args) => runtime.block_on(controller::run(args)),
        DriverCommand::Mount(args) => runtime.block_on(supervisor::run(args)),
        DriverCommand::Keep(args) => runtime.block_on(keeper::run(args)),
        DriverCommand::CheckUnused(args) => runtime.block_on(uninstall::run(args)),
        DriverCommand::CheckFixed(args) => runtime.block_on(release_change::check_fixed(args)),
        DriverCommand::SurplusPods(args) => runtime.block_on(release_change::print_surplus_pods(args)),
    };
    // A thread may still wait for a mount that does not answer.
    runtime.shutdown_background();
    ended
}
