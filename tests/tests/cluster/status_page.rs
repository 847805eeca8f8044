//! `torchfs web`, the probes, and the verdict as a metric.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use torchfs_tests::{
    CREDENTIALS, Cluster, ClusterOptions, MetricsPage, Noise, random_loopback_address, run, wait_until, write_file,
};

const HOSTILE: &str = "<img src=x>\"'&";
const ESCAPED: &str = "&lt;img src=x&gt;&quot;&#39;&amp;";

/// Longer than every deadline of the server.
const ANSWER_DEADLINE: Duration = Duration::from_secs(120);

/// The whole answer to a GET.
fn get(addr: &str, target: &str) -> String {
    let mut stream = TcpStream::connect(addr).expect("the process serves");
    stream.set_read_timeout(Some(ANSWER_DEADLINE)).expect("sets");
    stream.write_all(format!("GET {target} HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes()).expect("sends");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("receives UTF-8");
    answer
}

/// A process that is killed when this is dropped.
struct StatusPageProcess(Child);

impl Drop for StatusPageProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running `torchfs web`.
struct PageServer {
    _process: StatusPageProcess,
    addr: String,
    /// `/?key=KEY`
    target: String,
}

impl PageServer {
    fn start(web: &mut Command) -> Self {
        let web = web.args(["--listen", "127.0.0.1:0"]).stdout(Stdio::piped());
        let (mut process, mut url) = (StatusPageProcess(web.spawn().expect("starts")), String::new());
        BufReader::new(process.0.stdout.take().expect("is piped")).read_line(&mut url).expect("reads");
        let rest = url.trim().strip_prefix("http://").expect("it prints its address");
        let (addr, target) = rest.split_at(rest.find('/').expect("has a path"));
        PageServer { _process: process, addr: addr.to_owned(), target: target.to_owned() }
    }

    fn page(&self, parameters: &str) -> String {
        let page = get(&self.addr, &format!("{}{parameters}", self.target));
        assert!(page.starts_with("HTTP/1.1 200") && !page.contains("<img"), "{page}");
        page
    }
}

#[test]
fn the_page_and_the_metrics_show_the_cluster_to_those_who_may_see_it() {
    let host = random_loopback_address();
    let (meta, agent) = (format!("{host}:9101"), format!("{host}:9102"));
    let meta_args = vec!["--metrics".to_owned(), meta.clone()];
    let mut cluster = Cluster::start_with(ClusterOptions { meta_args, ..ClusterOptions::small() });
    let source = cluster.dir().join("source");
    write_file(&source, &Noise::new(1).bytes(1 << 20));
    let hostile = format!("/team/{HOSTILE}");
    cluster.torchfs(["mkdir", "-p", "/secret/plans", hostile.as_str()]).ok();
    cluster.torchfs([&b"mkdir"[..], b"-p", b"/team/a\xff\n/inner"].map(OsStr::from_bytes)).ok();
    cluster.torchfs(["put", source.to_str().expect("UTF-8"), "/secret/file"]).ok();
    wait_until("quotas can be set", || {
        cluster.torchfs(["quota", "set", "/secret", "/team", "--bytes", "4M"]).code == Some(0)
    });

    // An agent with a scope is the client with a hostile token name.
    let token = cluster.torchfs(["token", "create", "client", "--name", HOSTILE, "--read", "/team"]).ok();
    // The path of a socket must be short.
    let agent_dir = tempfile::tempdir_in("/tmp").expect("a directory");
    let of_team = |args: &[&str]| {
        let mut command = cluster.command(args);
        command.env(CREDENTIALS, cluster.dir().join("team"));
        command.envs(["TORCHFS_AGENT_DIR", "TORCHFS_CACHE_DIR"].map(|name| (name, agent_dir.path())));
        command
    };
    run(&mut of_team(&["connect", token.trim()])).ok();
    let running = StatusPageProcess(of_team(&["agent", "run", "--metrics", agent.as_str()]).spawn().expect("starts"));
    wait_until("the agent is ready", || {
        TcpStream::connect(&agent).is_ok() && get(&agent, "/ready").starts_with("HTTP/1.1 200")
    });
    assert_eq!(MetricsPage::fetch(&agent).value("torchfs_cache_hits_total"), 0.0);

    let admin = PageServer::start(&mut cluster.command(["web"]));
    assert!(get(&admin.addr, "/live").starts_with("HTTP/1.1 200"));
    for target in ["/", "/?key=", "/?key=0123456789abcdef0123456789abcdef", "/metrics"] {
        let answer = get(&admin.addr, target);
        assert!(answer.starts_with("HTTP/1.1 403") && !answer.contains("secret"), "{answer}");
    }
    wait_until("the page lists the agent's token", || admin.page("").contains(ESCAPED));
    let page = admin.page("");
    for part in ["default-src 'none'", "no-store", "no-referrer", "HEALTHY", ">secret</a>", " of 4.0"] {
        assert!(page.contains(part), "{part} in {page}");
    }
    let page = admin.page("&path=/team");
    assert!(page.contains(&format!(">{ESCAPED}</a>")) && page.contains(r#"/team/a%FF%0A">a\xff\n</a>"#), "{page}");
    assert!(admin.page("&path=/team/a%FF%0A").contains(">inner</a>"));

    let team = PageServer::start(&mut of_team(&["web", "torchfs://"]));
    wait_until("the page finds the agent", || team.page("").contains("No file was opened"));
    let page = team.page("");
    assert!(page.contains(">team</a>") && !page.contains("secret"), "{page}");
    let page = team.page("&path=/secret");
    assert!(page.contains("class=\"failure\"") && !page.contains("plans"), "{page}");
    drop(running);

    let metric = |name: &str| MetricsPage::fetch(&meta).value(&format!("torchfs_meta_{name}{{node=\"1\"}}"));
    wait_until("the leader reports no risk", || metric("verdict") == 0.0 && metric("storage_nodes_down") == 0.0);
    wait_until("the leader is ready", || get(&meta, "/ready").starts_with("HTTP/1.1 200"));
    cluster.kill_store(0);
    wait_until("the leader reports the risk", || metric("verdict") == 1.0 && metric("storage_nodes_down") == 1.0);
    let page = admin.page("");
    assert!(page.contains("AT RISK") && page.contains(">DOWN<"), "{page}");

    cluster.kill_meta(0);
    assert!(admin.page("").contains("the metadata cluster is down or unreachable"));
}
