//! Cache groups of mounts and agents: what the storage nodes send, and what readers get when nodes fail.

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::Value;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use torchfs_protocol::group::{CacheNode, GroupLink, GroupRequest, ReadPurpose};
use torchfs_protocol::meta::Quota;
use torchfs_protocol::rpc::{Endpoint, MetaClient, connect_group, join};
use torchfs_protocol::security::{ClientAccess, Encryption, JoinToken, Role, TlsConfig};
use torchfs_tests::{
    CREDENTIALS, Cluster, ClusterOptions, MetricsPage, Mount, Noise, SmallDisk, exit, fuse_or_skip, run, wait_until,
    wait_until_ok, write_file,
};
use torchfs_transfer::put_tree;

const GROUP: &str = "job7";
const STORES: usize = 3;
const MODEL_BYTES: usize = 24 << 20;

/// Each directory of a dataset is stored alone, as two shards of 64 KiB. So a small dataset has many shards.
const DIRECTORY_FILES: usize = 8;
const FILE_BYTES: usize = 16 << 10;

/// A small cluster whose storage nodes count what they send.
struct CountingCluster {
    cluster: Cluster,
    runtime: Runtime,
}

/// Files by their paths from the root.
struct Dataset(Vec<(String, Vec<u8>)>);

impl CountingCluster {
    fn start() -> Self {
        let cluster = Cluster::start_with(ClusterOptions { has_store_metrics: true, ..ClusterOptions::small() });
        let runtime = Runtime::new().expect("a runtime");
        // From then on, files get hashes, and tokens may have a scope.
        runtime.block_on(async {
            let client = Box::pin(cluster.client_builder().connect()).await.expect("connects");
            wait_until_ok("the entries are counted", async || client.set_quota("/", Quota::default()).await).await;
        });
        CountingCluster { cluster, runtime }
    }

    fn store_model(&self, name: &str, bytes: usize) -> Dataset {
        let (source, content) = (self.cluster.dir().join("source").join(name), Noise::new(3).bytes(bytes));
        write_file(&source, &content);
        run(self.cluster.command(["put"]).arg(source).arg(format!("/{name}"))).ok();
        Dataset(vec![(name.to_owned(), content)])
    }

    /// Stores `/data`.
    fn store_dataset(&self, directories: usize) -> Dataset {
        let (source, mut noise, mut files) = (self.cluster.dir().join("source"), Noise::new(5), Vec::new());
        self.cluster.torchfs(["mkdir", "/data"]).ok();
        let client = self.runtime.block_on(Box::pin(self.cluster.client_builder().connect())).expect("connects");
        for directory in (0..directories).map(|number| format!("data/{number}")) {
            for path in (0..DIRECTORY_FILES).map(|number| format!("{directory}/{number}")) {
                let content = noise.bytes(FILE_BYTES);
                write_file(&source.join(&path), &content);
                files.push((path, content));
            }
            let local = source.join(&directory);
            let putting = put_tree(&client, &local, format!("/{directory}"), Default::default());
            self.runtime.block_on(Box::pin(putting)).expect("stores");
        }
        self.runtime.block_on(async { drop(client) });
        Dataset(files)
    }

    fn sent_bytes(&self) -> f64 {
        let pages = (0..STORES).map(|number| MetricsPage::fetch(&self.cluster.store_metrics_addr(number)));
        pages.map(|page| page.value("torchfs_server_read_bytes_total")).sum()
    }

    /// What the storage nodes send during `work`, as a multiple of the dataset.
    fn sent_share(&self, dataset: &Dataset, work: impl FnOnce()) -> f64 {
        let before = self.sent_bytes();
        work();
        (self.sent_bytes() - before) / dataset.bytes() as f64
    }

    fn mount(&self, name: &str, args: &[&str]) -> Mount {
        // A read that cannot end fails the test, instead of blocking it.
        let common: &[&str] = &["--cache-group", GROUP, "-o", "soft,timeo=60"];
        Mount::start_with(&self.cluster, name, &[common, args].concat())
    }

    /// Returns when all of them know each other.
    fn mount_group(&self, prefix: &str, count: usize, args: &[&str]) -> Vec<Mount> {
        let mounts: Vec<Mount> = (0..count).map(|number| self.mount(&format!("{prefix}{number}"), args)).collect();
        wait_for_nodes(&mounts, count);
        mounts
    }

    /// Copies `/data` with `torchfs get`, which has no cache of its own, and compares it.
    fn get(&self, dataset: &Dataset) {
        let target = tempfile::tempdir_in(self.cluster.dir()).expect("a directory");
        run(self.cluster.command(["get", "-r", "--cache-group", GROUP, "/data"]).arg(target.path())).ok();
        dataset.assert_below(target.path());
    }

    /// The groups that an administrator sees.
    fn groups(&self) -> Vec<Value> {
        self.cluster.status()["cache_groups"].as_array().expect("a list").clone()
    }

    fn create_token(&self, flags: &[&str]) -> String {
        run(self.cluster.command(["token", "create", "client"]).args(flags)).ok().trim().to_owned()
    }

    /// Mounts as the holder of a token.
    fn mount_with_token(&self, name: &str, token: &str) -> Mount {
        let credentials = self.cluster.dir().join(format!("{name}-credentials"));
        run(self.cluster.command(["connect", token]).env(CREDENTIALS, &credentials)).ok();
        let variable = format!("{CREDENTIALS}={}", credentials.display());
        Mount::start_under(&self.cluster, name, &["env", &variable], &["--cache-group", GROUP])
    }

    /// The group as the holder of a token sees it, for requests without a fallback to storage.
    fn link(&self, token: &str) -> Arc<dyn GroupLink> {
        let token: JoinToken = token.parse().expect("a token");
        self.runtime.block_on(Box::pin(async {
            let (credentials, _) = join(&token, Role::Client(ClientAccess::ReadWrite)).await.expect("joins");
            let tls = TlsConfig::new(credentials, Encryption::default()).expect("valid");
            let meta = MetaClient::connect(vec![self.cluster.meta_addr(0)], Endpoint::default().secured(tls)).await;
            connect_group(Arc::new(meta.expect("connects")), GROUP).await.expect("connects")
        }))
    }

    fn is_answered(&self, link: &dyn GroupLink, node: &CacheNode) -> bool {
        let request =
            GroupRequest { purpose: ReadPurpose::Other, may_fetch: false, stripes: Vec::new(), reads: Vec::new() };
        self.runtime.block_on(async { link.node(node).read(request).await }).is_ok()
    }
}

impl Dataset {
    fn bytes(&self) -> usize {
        self.0.iter().map(|(_, content)| content.len()).sum()
    }

    fn assert_below(&self, root: &Path) {
        self.0.iter().for_each(|(path, content)| assert_content(&root.join(path), content));
    }

    /// Each mount is a rank: it announces its part of a shuffled epoch, and reads it.
    fn read_epoch(&self, mounts: &[Mount], epoch: u64) {
        let mut order: Vec<_> = self.0.iter().collect();
        order.shuffle(&mut StdRng::seed_from_u64(epoch));
        on_each(mounts, |rank, mount| {
            let own: Vec<_> = order.iter().skip(rank).step_by(mounts.len()).collect();
            let paths: Vec<&str> = own.iter().map(|(path, _)| path.as_str()).collect();
            let text = format!("{{\"epoch\": {epoch}}}\n{}", paths.join("\n"));
            fs::write(mount.join(".torchfs/schedule"), text).expect("announces");
            own.iter().for_each(|(path, content)| assert_content(&mount.join(path), content));
        });
    }
}

fn assert_content(path: &Path, content: &[u8]) {
    assert!(fs::read(path).expect("reads") == content, "{} has other bytes", path.display());
}

/// Works on all mounts at once.
fn on_each(mounts: &[Mount], work: impl Fn(usize, &Mount) + Sync) {
    let work = &work;
    std::thread::scope(|scope| {
        for (number, mount) in mounts.iter().enumerate() {
            scope.spawn(move || work(number, mount));
        }
    });
}

fn group_stat(mount: &Mount, field: &str) -> u64 {
    let stats = mount.stats();
    stats["cache_group"][field].as_u64().unwrap_or_else(|| panic!("no {field} in {stats}"))
}

fn wait_for_nodes(mounts: &[Mount], count: usize) {
    wait_until("the mounts know their group", || mounts.iter().all(|mount| group_stat(mount, "nodes") == count as u64));
}

fn node_count(group: &Value) -> usize {
    group["nodes"].as_array().expect("a list").len()
}

/// A machine with agents. They are stopped when this is dropped.
struct AgentMachine<'a> {
    cluster: &'a Cluster,
    directory: TempDir,
}

impl<'a> AgentMachine<'a> {
    fn new(cluster: &'a Cluster) -> Self {
        AgentMachine { cluster, directory: tempfile::tempdir_in("/tmp").expect("a directory") }
    }

    /// A command of a job in this group.
    fn command(&self, group: &str, args: &[&str]) -> Command {
        let mut command = self.cluster.command(args);
        command.env("TORCHFS_AGENT_DIR", self.directory.path()).env("TORCHFS_CACHE_DIR", self.directory.path());
        command.env("TORCHFS_CACHE_GROUP", group);
        command
    }

    fn json(&self, group: &str, args: &[&str]) -> Value {
        serde_json::from_str(&run(self.command(group, args).arg("--json")).ok()).expect("JSON")
    }
}

impl Drop for AgentMachine<'_> {
    fn drop(&mut self) {
        for group in ["", GROUP] {
            run(&mut self.command(group, &["agent", "stop"]));
        }
    }
}

/// The number of TCP ports on which an agent listens.
fn listening_ports(agent: &Value) -> usize {
    const LISTEN: &str = "0A";
    let open = fs::read_dir(format!("/proc/{}/fd", agent["pid"])).expect("it runs").flatten();
    let targets: Vec<_> = open.filter_map(|entry| fs::read_link(entry.path()).ok()).collect();
    let tables = ["tcp", "tcp6"].map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    let rows = tables.iter().flat_map(|table| table.lines()).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let listening: Vec<String> =
        rows.filter(|row| row[3] == LISTEN).map(|row| format!("socket:[{}]", row[9])).collect();
    targets.iter().filter(|target| listening.iter().any(|socket| target.as_os_str() == socket.as_str())).count()
}

#[test]
fn the_agents_of_a_job_share_their_caches_and_others_open_no_port() {
    let counting = CountingCluster::start();
    let (cluster, dataset) = (&counting.cluster, counting.store_dataset(16));
    let machines = [AgentMachine::new(cluster), AgentMachine::new(cluster)];
    let alone = machines[0].json("", &["agent", "start"]);
    assert_eq!((listening_ports(&alone), counting.groups().len()), (0, 0));
    assert!(machines[0].json("", &["stats", "torchfs://"])["cache_group"].is_null());
    run(&mut machines[0].command("", &["agent", "start", "--group-size", "1G"])).failed_with(exit::USAGE);

    for machine in &machines {
        let agent = machine.json(GROUP, &["agent", "start", "--group-size", "8M"]);
        assert!(agent["pid"] != alone["pid"] && listening_ports(&agent) == 1, "{agent}");
    }
    let stats = |machine: &AgentMachine| machine.json(GROUP, &["stats", "torchfs://"])["cache_group"].take();
    wait_until("the agents know each other", || machines.iter().all(|machine| stats(machine)["nodes"] == 2));
    let group = &counting.groups()[0];
    assert!(group["name"] == GROUP && group["size_bytes"] == 16 << 20 && node_count(group) == 2, "{group}");
    let text = String::from_utf8_lossy(&cluster.torchfs(["status"]).stdout).into_owned();
    assert!(text.lines().any(|line| line.split_whitespace().eq([GROUP, "2", "16.0", "MiB"])), "{text}");

    let warm = |machine: &AgentMachine| {
        let result = machine.json(GROUP, &["warm", "torchfs:///data"]);
        assert!(result["bytes"].is_u64() && result["group_bytes"].is_u64(), "{result}");
    };
    let filling = counting.sent_share(&dataset, || warm(&machines[0]));
    let later = counting.sent_share(&dataset, || {
        warm(&machines[1]);
        counting.get(&dataset);
    });
    assert!(filling >= 1.0 && later <= 0.2, "{filling} and {later}");
    for counted in machines.iter().map(stats) {
        for field in ["held_bytes", "read_bytes", "received_bytes", "served_bytes", "fetched_bytes"] {
            assert!(counted[field].as_u64() > Some(0), "{field} in {counted}");
        }
    }
    let text = run(&mut machines[1].command(GROUP, &["stats", "torchfs://"])).ok();
    assert!(text.contains("cache group job7: 2 nodes") && text.contains(" from the group, "), "{text}");

    // A job ends and sees only the agent of its own group.
    run(&mut machines[0].command(GROUP, &["agent", "stop", "--cache-group", ""])).ok();
    assert_eq!(stats(&machines[0])["name"], GROUP);
    let refusal = run(&mut machines[0].command("", &["stats", "torchfs://"])).failed_with(exit::NOT_FOUND);
    assert!(refusal.contains("TORCHFS_CACHE_GROUP=") && refusal.contains(GROUP), "{refusal}");
}

#[test]
#[ignore = "long tier"]
fn an_agent_that_serves_is_not_idle() {
    const IDLE: Duration = Duration::from_secs(5);
    let counting = CountingCluster::start();
    let (machine, dataset) = (AgentMachine::new(&counting.cluster), counting.store_dataset(1));
    let agent = machine.json(GROUP, &["agent", "start", "--idle", &format!("{}s", IDLE.as_secs())]);
    let (socket, began) = (Path::new(agent["socket"].as_str().expect("a path")), Instant::now());
    wait_until("the idle time has passed twice", || {
        counting.get(&dataset);
        began.elapsed() > 2 * IDLE
    });
    assert!(socket.exists(), "the agent has ended");
    wait_until("the agent ends and leaves its group", || !socket.exists() && counting.groups().is_empty());
}

#[test]
#[ignore = "long tier"]
fn storage_is_idle_after_the_first_epoch_if_the_dataset_fits_into_all_caches() {
    const RANKS: usize = 4;
    /// So small that a rank hardly finds a file of the last epoch.
    const OWN_BYTES: usize = 512 << 10;
    let Some(counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let dataset = counting.store_dataset(48);
    let group_bytes = 2 * dataset.bytes() / RANKS;
    let sizes = [format!("--group-size={group_bytes}"), format!("--cache-size={}", group_bytes + OWN_BYTES)];
    let mounts = counting.mount_group("rank-", RANKS, &sizes.each_ref().map(String::as_str));
    let shares = [0, 1].map(|epoch| counting.sent_share(&dataset, || dataset.read_epoch(&mounts, epoch)));
    assert!(shares[0] <= 1.2 && shares[1] < 0.05, "{shares:?}");

    let stats = mounts[0].stats();
    let last = stats["epochs"].as_array().expect("a list").iter().find(|epoch| epoch["epoch"] == 1);
    assert!(last.expect("is counted")["group_bytes"].as_u64() > Some(0), "{stats}");
    let text = run(counting.cluster.command(["stats", "--epochs"]).arg(mounts[0].path())).ok();
    assert!(text.contains("from group"), "{text}");
    mounts.into_iter().for_each(Mount::unmount);
    wait_until("the group has ended", || counting.groups().is_empty());
}

/// Inverts all bytes of the files below a directory that are large enough to hold a shard. Returns their number.
fn damage_shards(directory: &Path) -> usize {
    let found = run(Command::new("find").arg(directory).args(["-type", "f", "-size", "+63k"])).ok();
    for path in found.lines() {
        let inverted: Vec<u8> = fs::read(path).expect("reads").into_iter().map(|byte| !byte).collect();
        File::options().write(true).open(path).and_then(|file| file.write_all_at(&inverted, 0)).expect("writes");
    }
    found.lines().count()
}

#[test]
#[ignore = "long tier"]
fn nodes_that_are_damaged_killed_or_frozen_fail_no_read() {
    let Some(counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let (cluster, dataset) = (&counting.cluster, counting.store_dataset(48));
    let mut mounts = counting.mount_group("node-", 4, &[]);
    counting.get(&dataset);
    assert!(mounts.iter().all(|mount| group_stat(mount, "held_bytes") > 0), "each node is an owner");

    wait_until("shards are on the disk", || damage_shards(&cluster.dir().join("node-1-cache")) > 0);
    counting.get(&dataset);
    dataset.assert_below(mounts[1].path());

    mounts[2].kill();
    counting.get(&dataset);

    mounts[3].freeze();
    dataset.assert_below(mounts[0].path());
    counting.get(&dataset);
    mounts[3].thaw();
    dataset.assert_below(mounts[3].path());

    wait_until("the killed node is not listed", || counting.groups().iter().map(node_count).eq([3]));
    let status = cluster.status();
    assert!(status["verdict"] == "healthy" && status["bad_shards"] == 0, "{status}");
}

#[test]
#[ignore = "long tier"]
fn a_node_with_a_full_disk_fails_no_read() {
    let Some(counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let Some(disk) = SmallDisk::mount(&counting.cluster.dir().join("node-0-cache"), 16) else { return };
    let dataset = counting.store_dataset(16);
    let mounts = counting.mount_group("node-", 2, &["--cache-size", "8M"]);
    disk.fill();
    counting.get(&dataset);
    on_each(&mounts, |_, mount| dataset.assert_below(mount.path()));
    assert_eq!(counting.cluster.status()["verdict"], "healthy");
}

#[test]
#[ignore = "long tier"]
fn the_group_serves_without_a_leader() {
    /// Longer than a client keeps the earlier list of nodes after an election.
    const OUTAGE: Duration = Duration::from_secs(12);
    let Some(mut counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let model = counting.store_model("model", MODEL_BYTES);
    let mounts = counting.mount_group("node-", 2, &[]);
    model.assert_below(mounts[0].path());
    let file = File::open(mounts[1].join("model")).expect("opens");
    counting.cluster.kill_all();
    let began = Instant::now();
    wait_until("the outage has lasted", || began.elapsed() > OUTAGE);
    let mut content = vec![0; MODEL_BYTES];
    file.read_exact_at(&mut content, 0).expect("the group has all shards");
    assert!(content == model.0[0].1, "other bytes");
}

#[test]
#[ignore = "long tier"]
fn a_revoked_token_neither_reads_from_the_group_nor_serves_it() {
    let Some(counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let (dataset, token) = (counting.store_dataset(16), counting.create_token(&["--name", "guest"]));
    let mounts = [counting.mount("own", &[]), counting.mount_with_token("guest", &token)];
    wait_for_nodes(&mounts, 2);
    dataset.assert_below(mounts[1].path());
    let link = counting.link(&token);
    wait_until("the token sees the group", || link.nodes().len() == 2);
    let own = link.nodes()[0].clone();
    assert!(counting.is_answered(&*link, &own));

    counting.cluster.torchfs(["token", "revoke", "guest"]).ok();
    wait_for_nodes(&mounts[..1], 1);
    wait_until("the node refuses the token", || !counting.is_answered(&*link, &own));
    dataset.assert_below(mounts[0].path());
}

#[test]
#[ignore = "long tier"]
fn a_token_with_a_scope_has_a_group_of_its_own() {
    let Some(counting) = fuse_or_skip().then(CountingCluster::start) else { return };
    let dataset = counting.store_dataset(16);
    let (scoped, plain) = (counting.create_token(&["--write", "/data"]), counting.create_token(&[]));
    let own = counting.mount("own", &[]);
    let team = ["first", "second"].map(|name| counting.mount_with_token(name, &scoped));
    wait_for_nodes(&team, 2);
    let mut groups: Vec<_> =
        counting.groups().iter().map(|group| (node_count(group), group["token"].clone())).collect();
    groups.sort_by_key(|(nodes, _)| *nodes);
    assert_eq!(groups, [(1, Value::Null), (2, Value::from(&scoped[..8]))]);

    dataset.assert_below(own.path());
    let served = group_stat(&own, "served_bytes");
    let shares = team.each_ref().map(|mount| counting.sent_share(&dataset, || dataset.assert_below(mount.path())));
    assert!(shares[0] >= 1.0 && shares[1] <= 0.2, "{shares:?}");
    assert_eq!((group_stat(&own, "nodes"), group_stat(&own, "served_bytes")), (1, served));

    let (inside, outside) = (counting.link(&scoped), counting.link(&plain));
    wait_until("each token sees its group", || inside.nodes().len() == 2 && outside.nodes().len() == 1);
    let (of_team, of_others) = (inside.nodes()[0].clone(), outside.nodes()[0].clone());
    assert!(counting.is_answered(&*inside, &of_team) && counting.is_answered(&*outside, &of_others));
    assert!(!counting.is_answered(&*inside, &of_others) && !counting.is_answered(&*outside, &of_team));
}
