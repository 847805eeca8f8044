//! The commands in docs/operations/runbook.md work, in the order of the page.
//!
//! Its `console` blocks have commands after `$ `, some of them followed by output.

use serde_json::Value;
use std::path::Path;
use torchfs_tests::{Cluster, ClusterOptions, run_with_input, wait_until};

/// A command of the page.
#[derive(Debug, Default)]
struct DocumentedCommand {
    section: String,
    words: Vec<String>,
    /// The first line of the output, up to a colon. Empty if the page does not show it.
    output: String,
}

fn commands() -> Vec<DocumentedCommand> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operations/runbook.md");
    let text = std::fs::read_to_string(path).expect("reads");
    let (mut found, mut section, mut is_console) = (Vec::<DocumentedCommand>::new(), "", false);
    for line in text.lines() {
        match (line.strip_prefix("## "), line.strip_prefix("$ torchfs ")) {
            (Some(title), _) => section = title,
            (_, Some(command)) if is_console => {
                let words = command.split(' ').map(str::to_owned).collect();
                found.push(DocumentedCommand { section: section.to_owned(), words, output: String::new() });
            }
            _ if line.starts_with("```") => is_console = line == "```console",
            _ if is_console => {
                let command = found.last_mut().expect("a command before its output");
                if command.output.is_empty() {
                    command.output = line.split(':').next().unwrap_or_default().to_owned();
                }
            }
            _ => {}
        }
    }
    found
}

/// A cluster, and what its operator knows.
struct OperatedCluster {
    cluster: Cluster,
    token: String,
    /// Storage nodes that do not run.
    stopped: Vec<usize>,
}

impl OperatedCluster {
    /// Causes what a section is about.
    fn fail(&mut self, section: &str) {
        match section {
            "A file was deleted or overwritten" => drop(self.cluster.torchfs(["rm", "/data/1"]).ok()),
            "A disk or a storage node dies" => self.stop(3),
            "A storage node gets a new disk" => self.stop(4),
            "A metadata node dies" => {
                self.cluster.kill_meta(1);
                std::fs::remove_dir_all(self.cluster.meta_dir(1)).expect("loses its disk");
            }
            "All nodes were off" => {
                self.cluster.kill_all();
                self.cluster.start_all();
            }
            "A metadata node is gone for good" => {
                self.cluster.kill_meta(1);
                std::fs::remove_dir_all(self.cluster.meta_dir(1)).expect("loses its disk");
                let is_down = || self.cluster.status()["metas"][1]["state"] == "down";
                wait_until("the metadata node is down", is_down);
            }
            "All metadata nodes are lost" | "A machine needs maintenance" | "Old files need a new erasure code" => {}
            "A disk is nearly full" | "A file is damaged" | "A storage node is taken out of service" => {}
            _ => panic!("the test does not know the section {section:?}"),
        }
    }

    fn wait_until_safe(&self) {
        wait_until("all files are safe", || self.cluster.torchfs(["status"]).code == Some(0));
    }

    fn store(&self, node: u64) -> Value {
        let stores = self.cluster.status()["stores"].as_array().expect("a list").clone();
        stores.into_iter().find(|store| store["id"] == node).expect("the node exists")
    }

    /// Stops a storage node, unless it is down, and waits until the cluster has noticed.
    fn stop(&mut self, node: u64) {
        let store = self.store(node);
        if store["state"] != "down" {
            let slot =
                (0..6).find(|&slot| store["addr"] == self.cluster.store_addr(slot)).expect("a node of this test");
            self.cluster.kill_store(slot);
            self.stopped.push(slot);
        }
        wait_until("the node is down", || self.store(node)["state"] == "down");
    }

    fn run(&mut self, command: &DocumentedCommand) {
        let words: Vec<&str> = command.words.iter().map(String::as_str).collect();
        match words[..] {
            ["store", ..] => {
                let slot = self.stopped.pop().expect("a free address");
                std::fs::remove_dir_all(self.cluster.store_dir(slot)).expect("gets an empty disk");
                let args = self.adapt(&words, &self.cluster.store_addr(slot), &self.cluster.store_dir(slot));
                self.cluster.start_store_with(slot, &args);
                self.cluster.wait_until_up();
            }
            ["meta", "ls" | "remove" | "confirm-restore", ..] => drop(self.cluster.torchfs(&words).ok()),
            ["meta", "add", _] => {
                let line = self.cluster.torchfs(["meta", "add", &self.cluster.meta_addr(1)]).ok();
                self.token = line.trim().rsplit(' ').next().expect("a token").to_owned();
            }
            ["meta", "backup", _] => {
                let file = self.cluster.dir().join("backup").display().to_string();
                self.cluster.torchfs(["meta", "backup", &file]).ok();
                (0..3).for_each(|number| {
                    self.cluster.kill_meta(number);
                    std::fs::remove_dir_all(self.cluster.meta_dir(number)).expect("loses its disk");
                });
            }
            ["meta", "restore", _, _] => {
                let [file, data] = [self.cluster.dir().join("backup"), self.cluster.meta_dir(0)];
                let [file, data] = [file, data].map(|path| path.display().to_string());
                self.cluster.torchfs(["meta", "restore", &file, &data]).ok();
            }
            ["meta", "--id", "1", ..] => {
                let args = self.adapt(&words, &self.cluster.meta_addr(0), &self.cluster.meta_dir(0));
                self.cluster.start_meta_with(0, &args);
                self.cluster.wait_until_up();
            }
            ["meta", ..] => {
                let args = self.adapt(&words, &self.cluster.meta_addr(1), &self.cluster.meta_dir(1));
                self.cluster.start_meta_with(1, &args);
            }
            ["status"] => wait_until(&format!("status shows {:?}", command.output), || {
                self.cluster.torchfs(&words).stdout.starts_with(command.output.as_bytes())
            }),
            ["token", ..] => self.token = self.cluster.torchfs(&words).ok().trim().to_owned(),
            // The whole cluster of this test is on one machine.
            ["node", "check", _] => {
                let machine = self.cluster.status()["machines"][0]["name"].as_str().expect("a name").to_owned();
                assert_eq!(self.cluster.torchfs(["node", "check", &machine]).code, Some(11));
            }
            ["node", "rm", node] => {
                self.stop(node.parse().expect("a number"));
                self.cluster.torchfs(&words).ok();
            }
            _ => drop(self.cluster.torchfs(&words).ok()),
        }
    }

    /// Replaces the token, the addresses and the directory of the page.
    fn adapt(&self, words: &[&str], listen: &str, data: &Path) -> Vec<String> {
        let metas = (1..=3).map(|id| format!("{id}={}", self.cluster.meta_addr(id - 1)));
        let peers = metas.collect::<Vec<_>>().join(",");
        let value = |(at, word): (usize, &&str)| match words[at.saturating_sub(1)] {
            "--join" => self.token.clone(),
            "--listen" => listen.to_owned(),
            "--data" => data.display().to_string(),
            "--peers" => peers.clone(),
            _ => (*word).to_owned(),
        };
        words.iter().enumerate().map(value).collect()
    }
}

#[test]
#[ignore = "long tier"]
fn every_command_of_the_operations_page_works() {
    let cluster = Cluster::start_with(ClusterOptions { ec: "2+1", ..ClusterOptions::default() });
    cluster.torchfs(["mkdir", "/data"]).ok();
    let content = vec![7; 3 << 20];
    // Several stripes, so that each storage node has shards: only then its failure is a risk.
    for path in (1..16).map(|number| format!("/data/{number}")).chain(["/data/file".to_owned()]) {
        assert_eq!(run_with_input(&mut cluster.command(["put", "-", &path]), &content).code, Some(0));
    }
    let mut operated = OperatedCluster { cluster, token: String::new(), stopped: Vec::new() };
    let (commands, mut section) = (commands(), "");
    assert!(commands.len() > 15, "{commands:?}");
    for command in &commands {
        if section != command.section {
            operated.wait_until_safe();
            section = &command.section;
            operated.fail(section);
        }
        operated.run(command);
    }
    operated.wait_until_safe();
    assert!(operated.cluster.torchfs(["cat", "/data/file"]).stdout == content);
}
