//! [`NodeNetwork`]: gives each node of a test cluster a network stack and an address of its own, like a machine, so that
//! a test can disconnect it.

use std::fmt;
use std::fs::File;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A node of a test cluster, by its number from 0. It is displayed as the name of its log and data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClusterNode {
    /// A metadata node.
    Meta(usize),
    /// A storage node.
    Store(usize),
}

impl fmt::Display for ClusterNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClusterNode::Meta(number) => write!(f, "meta-{}", number + 1),
            ClusterNode::Store(number) => write!(f, "store-{number}"),
        }
    }
}

/// The packets of a disconnected node that are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketLoss {
    /// All packets.
    Both,
    /// All packets to the node.
    Incoming,
    /// All packets from the node.
    Outgoing,
    /// All packets between the node and this one.
    Between(ClusterNode),
}

/// Network namespaces, one for each node and one for clients, which a bridge connects. The network of the machine is not
/// changed. Removed when dropped.
#[derive(Debug)]
pub struct NodeNetwork {
    name: String,
    nodes: Vec<ClusterNode>,
}

impl NodeNetwork {
    /// Connects these nodes. Without the permission or the programs for it, prints that the test is skipped and returns
    /// `None`.
    ///
    /// # Panics
    /// If a command fails.
    pub fn create(nodes: &[ClusterNode]) -> Option<NodeNetwork> {
        if !rustix::process::geteuid().is_root() {
            torchfs_skip::skip("network namespaces need root");
            return None;
        }
        let mut programs = ["ip", "nft", "nsenter"].into_iter();
        if let Some(program) = programs.find(|program| Command::new(program).arg("-V").output().is_err()) {
            torchfs_skip::skip(&format!("{program} is not installed"));
            return None;
        }
        // A test that was killed leaves its names behind, and process ids repeat.
        let name = format!("torchfs-{:08x}", rand::random::<u32>());
        if !is_done(Command::new("ip").args(["netns", "add", &name])) {
            torchfs_skip::skip("network namespaces are not permitted");
            return None;
        }
        let mut network = NodeNetwork { name, nodes: Vec::new() };
        network.ip(&["link", "add", "bridge", "type", "bridge"]);
        network.ip(&["address", "add", "10.0.0.254/24", "dev", "bridge"]);
        ["lo", "bridge"].iter().for_each(|device| network.ip(&["link", "set", device, "up"]));
        nodes.iter().for_each(|node| network.add(*node));
        Some(network)
    }

    fn add(&mut self, node: ClusterNode) {
        let (namespace, port) = (self.namespace(node), node.to_string());
        succeed(Command::new("ip").args(["netns", "add", &namespace]));
        self.nodes.push(node);
        self.ip(&["link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", &namespace]);
        self.ip(&["link", "set", &port, "master", "bridge", "up"]);
        let address = format!("{}/24", self.host(node));
        for args in [
            &["address", "add", &address, "dev", "eth0"][..],
            &["link", "set", "lo", "up"],
            &["link", "set", "eth0", "up"],
        ] {
            succeed(Command::new("ip").args(["-n", &namespace]).args(args));
        }
    }

    /// Runs ip(8) in the namespace of the clients.
    fn ip(&self, args: &[&str]) {
        succeed(Command::new("ip").args(["-n", &self.name]).args(args));
    }

    fn namespace(&self, node: ClusterNode) -> String {
        format!("{}-{node}", self.name)
    }

    /// The IP address of a node.
    pub fn host(&self, node: ClusterNode) -> String {
        match node {
            ClusterNode::Meta(number) => format!("10.0.0.{}", 1 + number),
            ClusterNode::Store(number) => format!("10.0.0.{}", 101 + number),
        }
    }

    /// Returns a command that runs a program at the address of a node.
    pub fn command(&self, node: ClusterNode, program: &Path) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", namespace_file(&self.namespace(node)).display())).arg(program);
        command
    }

    /// Moves the calling thread into the network of the clients. Its new sockets, threads and processes can reach the
    /// nodes, and nothing else.
    ///
    /// # Panics
    /// If the kernel refuses.
    pub fn enter(&self) {
        let namespace = File::open(namespace_file(&self.name)).expect("the namespace exists");
        let kind = rustix::thread::LinkNameSpaceType::Network;
        rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(kind)).expect("root may enter it");
    }

    /// Drops packets of a node without a notice to either side, until [`NodeNetwork::reconnect`].
    ///
    /// # Panics
    /// If nft(8) fails.
    pub fn disconnect(&self, node: ClusterNode, loss: PacketLoss) {
        let (from, to) = match loss {
            PacketLoss::Between(other) => {
                (format!("ip saddr {}", self.host(other)), format!("ip daddr {}", self.host(other)))
            }
            _ => (String::new(), String::new()),
        };
        let mut rules = "add table inet faults;".to_owned();
        if loss != PacketLoss::Outgoing {
            rules += "add chain inet faults incoming { type filter hook input priority 0; };";
            rules += &format!("add rule inet faults incoming iifname eth0 {from} drop;");
        }
        if loss != PacketLoss::Incoming {
            rules += "add chain inet faults outgoing { type filter hook output priority 0; };";
            rules += &format!("add rule inet faults outgoing oifname eth0 {to} drop;");
        }
        succeed(self.command(node, Path::new("nft")).arg(rules));
    }

    /// Ends what [`NodeNetwork::disconnect`] began.
    ///
    /// # Panics
    /// If the node is not disconnected.
    pub fn reconnect(&self, node: ClusterNode) {
        succeed(self.command(node, Path::new("nft")).args(["delete", "table", "inet", "faults"]));
    }
}

impl Drop for NodeNetwork {
    fn drop(&mut self) {
        let nodes = self.nodes.iter().map(|node| self.namespace(*node));
        for namespace in nodes.chain([self.name.clone()]) {
            let _ = Command::new("ip").args(["netns", "delete", &namespace]).status();
        }
    }
}

fn namespace_file(name: &str) -> PathBuf {
    Path::new("/run/netns").join(name)
}

fn is_done(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

fn succeed(command: &mut Command) {
    let output = command.output().expect("the program was found before");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
