//! Hosts that are not like a developer's: old CPUs and kernels, few descriptors, and broken name servers.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use torchfs_tests::{
    CREDENTIALS, Cluster, ClusterNode, ClusterOptions, NodeNetwork, Noise, binary, run, wait_until, write_file,
};

/// Whether a program is installed. Otherwise prints that the test is skipped.
fn installed_or_skip(program: &str) -> bool {
    let is_installed = Command::new(program).arg("--version").output().is_ok();
    if !is_installed {
        torchfs_skip::skip(&format!("{program} is not installed"));
    }
    is_installed
}

/// `torchfs` for the cluster, started by another program.
fn wrapped(cluster: &Cluster, wrapper: &[&str]) -> Command {
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(binary()).current_dir(cluster.dir());
    command.env("TORCHFS_META", cluster.meta_addrs()).env(CREDENTIALS, cluster.credentials());
    command
}

/// A node that another program has started. It is killed when dropped.
struct WrappedNode(Child);

impl WrappedNode {
    fn start(cluster: &Cluster, wrapper: &[&str], args: Vec<String>) -> Self {
        let log = fs::File::options().create(true).append(true).open(cluster.dir().join("wrapped.log")).expect("a log");
        WrappedNode(wrapped(cluster, wrapper).args(args).stdin(Stdio::null()).stderr(log).spawn().expect("starts"))
    }
}

impl Drop for WrappedNode {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "long tier"]
fn cpus_without_avx2_write_and_restore_the_same_shards() {
    if !installed_or_skip("qemu-x86_64") {
        return;
    }
    let mut cluster = Cluster::start_with(ClusterOptions { metas: 1, ..ClusterOptions::default() });
    write_file(&cluster.dir().join("file"), &Noise::new(1).bytes(1_100_003));
    let content = fs::read(cluster.dir().join("file")).expect("readable");
    let emulated =
        |cluster: &Cluster, cpu, args: &[&str]| run(wrapped(cluster, &["qemu-x86_64", "-cpu", cpu]).args(args));
    // The header of a shard file has 512 bytes, and names its stripe.
    let distinct_shards = || -> BTreeSet<Vec<u8>> {
        let files = (0..6).flat_map(|store| cluster.shard_files(store));
        files.map(|path| fs::read(path).expect("readable").split_off(512)).collect()
    };
    run(cluster.command(["put", "file", "/native"]).current_dir(cluster.dir())).ok();
    // Nehalem has SSSE3, and qemu64 does not.
    for cpu in ["Nehalem", "qemu64"] {
        emulated(&cluster, cpu, &["put", "file", &format!("/{cpu}")]).ok();
        assert_eq!(distinct_shards().len(), 6, "{cpu}");
    }
    (0..2).for_each(|number| cluster.kill_store(number));
    assert!(emulated(&cluster, "Nehalem", &["cat", "/native"]).stdout == content);
}

/// ENOSYS is the answer of Linux before 5.6, and EPERM that of old seccomp profiles.
#[test]
#[ignore = "long tier"]
fn shards_are_read_and_replayed_without_new_system_calls() {
    if !installed_or_skip("strace") {
        return;
    }
    let mut cluster = Cluster::start_small();
    (0..3).for_each(|number| cluster.kill_store(number));
    for (errno, bytes) in [("ENOSYS", 3000), ("EPERM", 1_200_000)] {
        cluster.wait_for_stores("down", 3);
        let calls = "openat2,statx,preadv2,renameat2";
        let (trace, inject) = (format!("trace={calls}"), format!("inject={calls}:error={errno}"));
        // With -D, the child of this process is the node.
        let strace = ["strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-e", &trace, "-e", &inject];
        let _nodes = [0, 1, 2].map(|number| WrappedNode::start(&cluster, &strace, cluster.store_args(number)));
        cluster.wait_for_stores("up", 3);
        let (source, copy) = (cluster.dir().join("source"), cluster.dir().join(errno));
        fs::create_dir_all(&source).expect("makes");
        write_file(&source.join(errno), &Noise::new(1).bytes(bytes));
        fs::create_dir_all(copy.join("surplus")).expect("makes");
        let torchfs = |args: &[&str]| run(wrapped(&cluster, &strace).args(args)).ok();
        torchfs(&["sync", "./source", "/files"]);
        torchfs(&["sync", "--delete", "/files", &format!("./{errno}")]);
        assert!(!copy.join("surplus").exists());
        for name in ["ENOSYS", errno] {
            assert!(fs::read(copy.join(name)).expect("copied") == fs::read(source.join(name)).expect("readable"));
        }
        std::os::unix::fs::symlink("/proc/self/fd/1", copy.join("stdout")).expect("links");
        let printed = run(wrapped(&cluster, &strace).args(["get", "/files/ENOSYS"]).arg(copy.join("stdout")));
        assert_eq!(printed.stdout.len(), 3000, "{}", printed.stderr);
    }
}

/// The soft and the hard limit of a node's open files.
fn descriptor_limits(node: &WrappedNode) -> Vec<String> {
    let limits = fs::read_to_string(format!("/proc/{}/limits", node.0.id())).expect("the node runs");
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).expect("listed");
    line.split_whitespace().take(2).map(str::to_owned).collect()
}

/// Regression: a metadata node with more clients than descriptors ended, and blamed its disk.
#[test]
#[ignore = "long tier"]
fn nodes_raise_their_limit_and_keep_descriptors_for_their_disks() {
    let mut cluster = Cluster::start_small();
    cluster.kill_all();
    let limited = ["prlimit", "--nofile=64:128"];
    let meta = WrappedNode::start(&cluster, &limited, cluster.meta_args(0));
    let stores = [0, 1, 2].map(|number| WrappedNode::start(&cluster, &limited, cluster.store_args(number)));
    let works = |path| {
        let put = || torchfs_tests::run_with_input(&mut cluster.command(["put", "-", path]), b"text");
        wait_until("a file is stored", || put().code == Some(0));
        assert_eq!(cluster.torchfs(["cat", path]).ok(), "text");
    };
    works("/before");
    assert_eq!([descriptor_limits(&meta), descriptor_limits(&stores[0])], [["128", "128"]; 2]);
    for (node, addr) in [(&meta, cluster.meta_addr(0)), (&stores[0], cluster.store_addr(0))] {
        let clients: Vec<TcpStream> = (0..150).map(|_| TcpStream::connect(&addr).expect("connects")).collect();
        clients.iter().for_each(|client| client.set_nonblocking(true).expect("is set"));
        wait_until("idle clients are replaced", || clients[80].peek(&mut [0]).is_ok());
        let open = fs::read_dir(format!("/proc/{}/fd", node.0.id())).expect("the node runs").count();
        assert!(open < 120, "{open} descriptors are open");
    }
    works("/crowded");

    // Without any descriptor, the probe of the disk fails. Failed requests start one at once.
    let limit = |soft| run(Command::new("prlimit").arg(format!("--pid={}", stores[0].0.id())).arg(soft)).ok();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(cluster.client_builder().connect()).expect("connects");
    let write = |path: String| runtime.block_on(client.write_file(path, vec![7; 300_000]));
    write("/connected".to_owned()).expect("written");
    limit("--nofile=3:");
    wait_until("the disk is probed", || {
        drop(write("/starved".to_owned()));
        cluster.log("wrapped").contains("cannot check the disk now")
    });
    assert!(cluster.status()["stores"].as_array().expect("listed").iter().all(|store| store["state"] == "up"));
    limit("--nofile=128:");
    works("/after");
    assert!(!cluster.log("wrapped").contains("fsync failed"), "{}", cluster.log("wrapped"));
}

/// A name server on 127.0.0.3, and a silent one on 127.0.0.2.
const NAME_SERVERS: &str = r#"
import socket, struct
silent, server = (socket.socket(socket.AF_INET, socket.SOCK_DGRAM) for _ in range(2))
silent.bind(("127.0.0.2", 53))
server.bind(("127.0.0.3", 53))
open("listening", "w").close()
while True:
    query, client = server.recvfrom(512)
    end = query.index(0, 12) + 5
    name, kind = query[13:13 + query[12]], query[end - 3]
    if kind == 28:
        data = socket.inet_pton(socket.AF_INET6, "fd00::1" if name == b"six" else "::1")
    else:
        data = b"" if name == b"six" else socket.inet_aton("127.0.0.1")
    record = struct.pack(">HHHIH", 0xC00C, kind, 1, 60, len(data)) + data if data else b""
    server.sendto(query[:2] + struct.pack(">5H", 0x8180, 1, bool(data), 0, 0) + query[12:end] + record, client)
"#;

/// Runs a cluster by names. The first address of each name, ::1, drops packets. `six.test` has only an IPv6 address.
const CLUSTER_BY_NAMES: &str = r#"
set -eu
ip link set lo up
ip address add fd00::1/128 dev lo
nft 'add table ip6 t; add chain ip6 t c { type filter hook input priority 0; }; add rule ip6 t c ip6 daddr ::1 drop'
printf 'nameserver 127.0.0.2\nnameserver 127.0.0.3\noptions timeout:3\n' > resolv.conf
echo 'hosts: dns' > nsswitch.conf
for file in resolv.conf nsswitch.conf; do mount --bind $file /etc/$file; done
python3 -c "$2" &
until [ -e listening ]; do sleep 0.1; done
"$1" meta --id 1 --listen '[::]:7100' --peers 1=meta.test:7100 --data meta --ec 1+1 --insecure &
"$1" store --listen 0.0.0.0:7201 --advertise store.test:7201 --meta meta.test:7100 --data one &
"$1" store --listen '[::]:7202' --meta six.test:7100 --data two &
until [ "$("$1" --meta 127.0.0.1:7100 node ls | grep -cw up)" = 2 ]; do sleep 0.5; done
"$1" --meta 127.0.0.1:7100 node ls
echo by names | "$1" --meta meta.test:7100 put - /file
kill $!
"$1" --meta meta.test:7100 cat /file
"#;

#[test]
#[ignore = "long tier"]
fn a_dead_name_server_and_a_silent_address_only_delay_connections() {
    // This checks the permission and the programs.
    if NodeNetwork::create(&[ClusterNode::Meta(0)]).is_none() {
        return;
    }
    let directory = tempfile::tempdir().expect("temp directory");
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--pid", "--kill-child", "--mount-proc", "sh", "-c", CLUSTER_BY_NAMES, "sh"]);
    command
        .arg(binary())
        .arg(NAME_SERVERS)
        .current_dir(&directory)
        .env(CREDENTIALS, directory.path().join("credentials"));
    let printed = run(&mut command).ok();
    assert!(printed.contains("[fd00::1]:7202") && printed.ends_with("by names\n"), "{printed}");
}
