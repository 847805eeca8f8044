//! Finds the IP addresses of host names.
//!
//! A dead first name server delays each lookup by five seconds (resolv.conf(5)), longer than most requests wait. So a
//! lookup has its own deadline and outlives the request that began it. While it is slow, the previous answer is used.

use crate::address::split_addr;
use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::settings::CONNECT_DEADLINE;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout;

/// Deadline for the first lookup of a name. It is enough for a dead name server and three search domains.
const RESOLVE_DEADLINE: Duration = Duration::from_secs(25);

/// How long a new lookup may take before the previous answer is used.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(200);

/// Maximum number of names whose answers are remembered.
const HOSTS_MAX: usize = 4096;

static HOSTS: HostTable = HostTable::new(ask_system);

/// The addresses of a host, without a port.
type HostAnswer = Result<Vec<SocketAddr>>;

/// Returns the socket addresses of `HOST:PORT`, in the order that the system prefers.
/// Fails with `InvalidInput` for an invalid address, and `Unavailable` if the host is unknown or the name servers do
/// not answer.
pub async fn resolve(addr: &str) -> Result<Vec<SocketAddr>> {
    HOSTS.resolve(addr).await
}

/// Whether the first lookup of an address's host still runs, or has left less than [`CONNECT_DEADLINE`] for connecting.
pub(super) fn is_first_lookup_recent(addr: &str) -> bool {
    let Ok((host, _)) = split_addr(addr) else { return false };
    HOSTS.lookups.lock().get(host).is_some_and(|lookup| {
        let (began, ended) = (lookup.began, lookup.answer.borrow().as_ref().map(|(ended, _)| *ended));
        lookup.previous.is_none() && ended.unwrap_or(began + RESOLVE_DEADLINE).elapsed() < CONNECT_DEADLINE
    })
}

fn ask_system(host: &str) -> std::io::Result<Vec<SocketAddr>> {
    Ok((host, 0).to_socket_addrs()?.collect())
}

/// The latest lookup of each host. At most one runs for a host.
struct HostTable {
    ask: fn(&str) -> std::io::Result<Vec<SocketAddr>>,
    lookups: Mutex<BTreeMap<String, HostLookup>>,
}

#[derive(Clone)]
struct HostLookup {
    began: Instant,
    /// The answer and its time.
    answer: watch::Receiver<Option<(Instant, HostAnswer)>>,
    previous: Option<HostAnswer>,
}

impl HostLookup {
    fn is_running(&self) -> bool {
        self.answer.borrow().is_none()
    }
}

impl HostTable {
    const fn new(ask: fn(&str) -> std::io::Result<Vec<SocketAddr>>) -> Self {
        HostTable { ask, lookups: Mutex::new(BTreeMap::new()) }
    }

    async fn resolve(&self, addr: &str) -> Result<Vec<SocketAddr>> {
        let (host, port) = split_addr(addr)?;
        if let Ok(literal) = addr.parse() {
            return Ok(vec![literal]);
        }
        let HostLookup { began, mut answer, previous } = self.join_or_begin(host)?;
        let wait = if previous.is_some() { FRESH_ANSWER_WAIT } else { RESOLVE_DEADLINE };
        let fresh = timeout(wait.saturating_sub(began.elapsed()), answer.wait_for(Option::is_some)).await;
        let fresh = fresh.ok().and_then(|answer| answer.ok()?.clone()).map(|(_, answer)| answer);
        let found = fresh.or(previous).unwrap_or_else(|| {
            let message = format!("the name servers did not respond within {} s", RESOLVE_DEADLINE.as_secs());
            Err(Error::new(ErrorKind::Unavailable, message))
        });
        let mut found = found.map_err(|error| error.context(format!("cannot find the host of {addr}")))?;
        found.iter_mut().for_each(|found| found.set_port(port));
        Ok(found)
    }

    fn join_or_begin(&self, host: &str) -> Result<HostLookup> {
        let mut lookups = self.lookups.lock();
        let previous = match lookups.get(host) {
            Some(lookup) if lookup.is_running() => return Ok(lookup.clone()),
            Some(lookup) => lookup.answer.borrow().clone().map(|(_, answer)| answer),
            None => None,
        };
        if lookups.len() >= HOSTS_MAX {
            lookups.retain(|_, lookup| lookup.is_running());
        }
        let (sender, answer) = watch::channel(None);
        let (ask, name) = (self.ask, host.to_owned());
        let run = move || {
            let found = ask(&name).map_err(|error| Error::new(ErrorKind::Unavailable, error.to_string()));
            sender.send_replace(Some((Instant::now(), found)));
        };
        // getaddrinfo(3) cannot be cancelled. On a thread of the runtime, it would delay the end of the process.
        let spawned = std::thread::Builder::new().name("resolver".to_owned()).spawn(run);
        spawned.io(|| format!("look up {host}")).map_err(|error| error.with_kind(ErrorKind::Unavailable))?;
        let lookup = HostLookup { began: Instant::now(), answer, previous };
        lookups.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU8, Ordering};

    #[tokio::test]
    async fn a_slow_lookup_outlives_its_request_and_the_previous_answer_serves_meanwhile() {
        static ANSWER_NOW: Barrier = Barrier::new(2);
        static ASKED: AtomicU8 = AtomicU8::new(0);
        let hosts = HostTable::new(|_| {
            ANSWER_NOW.wait();
            Ok(vec![([127, 0, 0, ASKED.fetch_add(1, Ordering::SeqCst) + 1], 0).into()])
        });
        let answer = async || {
            let mut answer = hosts.lookups.lock()["node"].answer.clone();
            ANSWER_NOW.wait();
            drop(answer.wait_for(Option::is_some).await.expect("answers"));
        };
        let found = async |addr| hosts.resolve(addr).await.expect("found")[0].to_string();
        assert!(hosts.resolve("node:1").now_or_never().is_none() && hosts.resolve("node:2").now_or_never().is_none());
        answer().await;
        assert_eq!(ASKED.load(Ordering::SeqCst), 1, "both requests shared a lookup");
        assert_eq!(found("node:7").await, "127.0.0.1:7");
        answer().await;
        assert_eq!(found("node:8").await, "127.0.0.2:8", "the host has moved");
        answer().await;
        assert_eq!(found("[::1]:9").await, "[::1]:9");
    }
}
