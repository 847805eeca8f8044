//! `torchfs mount-keeper`: holds the descriptors of a mount in a container of its own, and starts nothing. A kill for
//! memory takes all processes of a container, so the keeper in the other one leaves copies here.

use super::link::{HandoverState, Link, LinkListener, Message, NamedDescriptors, at_path, receive_if_linked};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::signal::StopSignals;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use torchfs_core::IoContext;

/// How long programs wait for the next container. The kubelet delays a restart by up to five minutes.
const ABSENCE_MAX: Duration = Duration::from_secs(360);

/// The same after SIGTERM, when no container is started again.
const STOPPING_ABSENCE_MAX: Duration = Duration::from_secs(10);

/// How long a keeper waits for its holder at the start, and the time between two attempts.
const CONNECT_DEADLINE: Duration = Duration::from_secs(60);
const CONNECT_INTERVAL: Duration = Duration::from_millis(100);

pub async fn run(socket: &Path, stop: &mut StopSignals) -> CommandResult {
    // The socket of a killed holder.
    let _ = std::fs::remove_file(socket);
    let listener = at_path(socket, LinkListener::bind).io(|| format!("listen on {}", socket.display()))?;
    let mut handover = HandoverState::default();
    let mut descriptors = NamedDescriptors::new();
    let (mut keeper, mut alone_since, mut absence_max) = (None::<Link>, Instant::now(), ABSENCE_MAX);
    loop {
        let is_holding = handover.setup.is_some();
        tokio::select! {
            biased;
            received = receive_if_linked(keeper.as_ref()) => match received {
                Some((Message::Hold { handover: new }, held)) => {
                    (handover, descriptors) = (new, held);
                    if !is_holding && handover.setup.is_some() {
                        announce!("holding");
                    }
                }
                Some((Message::Ending, _)) if is_holding => return Ok(()),
                Some(_) => {}
                None => (keeper, alone_since) = (None, Instant::now()),
            },
            // One keeper at a time.
            Ok(link) = listener.accept(), if keeper.is_none() => {
                let hold = Message::Hold { handover: handover.clone() };
                keeper = Some(link).filter(|link| link.is_trusted() && link.send_with(&hold, &descriptors).is_ok());
            }
            () = stop.next() => match is_holding {
                true => absence_max = STOPPING_ABSENCE_MAX,
                false => return Ok(()),
            },
            () = sleep_until(alone_since + absence_max), if is_holding && keeper.is_none() => {
                let message = format!("the mount has had no server for {} s, and ends", absence_max.as_secs());
                return Err(CommandError::new(Exit::Failed, message));
            }
        }
    }
}

/// The connection of a keeper to its holder.
#[derive(Debug)]
pub struct HolderLink {
    socket: PathBuf,
    link: Option<Link>,
}

impl HolderLink {
    /// Also returns what the holder has of an earlier keeper.
    pub async fn connect(socket: &Path) -> CommandResult<(HolderLink, HandoverState, NamedDescriptors)> {
        let connect = async {
            loop {
                if let Ok(link) = at_path(socket, Link::connect)
                    && let Some((Message::Hold { handover }, descriptors)) = link.receive().await
                {
                    return (HolderLink { socket: socket.to_owned(), link: Some(link) }, handover, descriptors);
                }
                sleep(CONNECT_INTERVAL).await;
            }
        };
        timeout(CONNECT_DEADLINE, connect).await.map_err(|_| {
            let message = format!("no `torchfs mount-keeper` is free at {}", socket.display());
            CommandError::new(Exit::Unavailable, message)
        })
    }

    pub fn deposit(&self, handover: &HandoverState, descriptors: &NamedDescriptors) {
        let hold = Message::Hold { handover: handover.clone() };
        if let Some(Err(error)) = self.link.as_ref().map(|link| link.send_with(&hold, descriptors)) {
            tracing::warn!("the mount may not survive the end of its container: {error}");
        }
    }

    /// Makes the holder end.
    pub fn release(self) {
        self.link.inspect(|link| link.send(&Message::Ending));
    }

    /// Returns when a new holder has replaced one that has died. Loses nothing if it is cancelled.
    pub async fn relink(holder: Option<&mut HolderLink>) {
        let Some(holder) = holder else { return std::future::pending().await };
        if let Some(link) = &holder.link {
            while link.receive().await.is_some() {}
        }
        holder.link = None;
        while holder.link.is_none() {
            sleep(CONNECT_INTERVAL).await;
            holder.link = at_path(&holder.socket, Link::connect).ok();
        }
    }
}
