//! Connects to addresses of the form `HOST:PORT`.

use super::network::{Socket, dialer};
use super::resolver::resolve;
use crate::address::split_addr;
use crate::error::{Error, ErrorKind, PeerSilence, Result};
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::timeout;

/// How long an address of a host may be silent before the next one is tried too.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);

/// Checks that an address has the form `HOST:PORT`. The error describes the valid form.
pub(super) fn check_addr(addr: &str) -> Result<()> {
    split_addr(addr).map(drop)
}

/// Whether only processes on the same machine reach an address, `HOST:PORT`.
pub fn is_loopback(addr: &str) -> bool {
    let is_local_name = addr.rsplit_once(':').is_some_and(|(host, _)| host == "localhost");
    is_local_name || addr.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().to_canonical().is_loopback())
}

/// Connects to the first address of the host name that answers. `deadline` begins when the addresses are known.
/// Fails with `InvalidInput` for an invalid address, and `Unavailable` if no address answers. Both name the address.
pub(super) fn connect(addr: &str, deadline: Duration) -> BoxFuture<'_, Result<Box<dyn Socket>>> {
    Box::pin(async move {
        let candidates = resolve(addr).await?;
        // All attempts begin in the first half of the deadline.
        let delay = NEXT_ADDRESS_DELAY.min(deadline / 2 / candidates.len().max(1) as u32);
        let unavailable = |what: &str| Error::new(ErrorKind::Unavailable, format!("{addr} {what}"));
        match timeout(deadline, first_success(candidates.into_iter().map(connect_one).collect(), delay)).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Err(unavailable("refused the connection"))
            }
            Ok(Err(error)) => Err(Error::caused(ErrorKind::Unavailable, format!("cannot connect to {addr}"), error)),
            Err(_) => {
                let late = unavailable(&format!("did not respond within {:.1} s", deadline.as_secs_f64()));
                Err(late.with_silence(PeerSilence::BeforeAccept))
            }
        }
    })
}

/// Begins the next attempt when one has failed, or after `delay`. Earlier attempts continue. Returns the first success, or
/// the last error.
async fn first_success<T>(attempts: Vec<impl Future<Output = io::Result<T>>>, delay: Duration) -> io::Result<T> {
    let (mut attempts, mut running) = (attempts.into_iter(), FuturesUnordered::new());
    let mut failure = io::Error::other("its host has no address");
    loop {
        running.extend(attempts.next());
        let ended = match attempts.len() {
            0 => Ok(running.next().await),
            _ => timeout(delay, running.next()).await,
        };
        match ended {
            Ok(Some(Ok(success))) => return Ok(success),
            Ok(Some(Err(error))) => failure = error,
            Ok(None) => return Err(failure),
            Err(_) => {}
        }
    }
}

async fn connect_one(addr: SocketAddr) -> io::Result<Box<dyn Socket>> {
    let stream = dialer().connect(addr).await?;
    stream.configure()?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_addresses_are_refused() {
        for good in ["127.0.0.1:7100", "localhost:1", "[::1]:7100", "node-1.example:65535"] {
            check_addr(good).expect(good);
        }
        for bad in ["", "host", "host:", ":7100", "host:0", "host:65536", "::1:7100", "http://host:80", "a b:1", "x:y"]
        {
            assert_eq!(check_addr(bad).expect_err(bad).kind(), ErrorKind::InvalidInput, "{bad}");
        }
    }

    #[tokio::test]
    async fn a_refused_connection_names_the_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let addr = listener.local_addr().expect("bound").to_string();
        drop(listener);
        let error = connect(&addr, Duration::from_secs(5)).await.expect_err("nobody listens");
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(error.to_string(), format!("{addr} refused the connection"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_delays_the_next_one_briefly_and_may_still_win() {
        let race = async |attempts: &[(u64, bool)]| {
            let attempt = |(at, &(ms, succeeds)): (usize, &(u64, bool))| async move {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                if succeeds { Ok(at) } else { Err(io::Error::other("refused")) }
            };
            let began = tokio::time::Instant::now();
            let winner = first_success(attempts.iter().enumerate().map(attempt).collect(), NEXT_ADDRESS_DELAY).await;
            (winner.ok(), began.elapsed().as_millis())
        };
        assert_eq!(race(&[(60_000, true), (60_000, true), (5, true)]).await, (Some(2), 205));
        assert_eq!(race(&[(5, false), (5, true)]).await, (Some(1), 10));
        assert_eq!(race(&[(300, true), (5, false)]).await, (Some(0), 300));
        assert_eq!(race(&[(5, false), (5, false)]).await, (None, 10));
    }
}
