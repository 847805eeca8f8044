//! [`NamedOrders`]: the user that has each name of `.torchfs/schedule`, and when the orders of a name end.

use crate::client::{AnnouncedOrder, Client};
use crate::policy::OrderName;
use crate::{Error, ErrorKind, Result, UserCredentials};
use parking_lot::Mutex;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use serde::Deserialize;
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};
use tokio::net::unix::pipe::Receiver;
use tokio_util::task::AbortOnDropHandle;

/// The field `until` of an order's first line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Until {
    /// The process that opened the file ends.
    Exit,
    /// The last descriptor of the open file is closed.
    Close,
}

/// What ends the orders of a name, besides a text that withdraws them.
#[derive(Debug)]
pub enum OrderEnd {
    Never,
    /// This descriptor of a process becomes readable.
    Exit(Receiver),
    /// The open file with this number is closed.
    Close(u64),
}

/// The names in use. Changes take turns with announcing, so that a name and its orders come and go together.
#[derive(Debug, Default)]
pub struct NamedOrders {
    names: Mutex<HashMap<OrderName, NameOwner>>,
    /// Allows one text or withdrawal at a time.
    pub turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct NameOwner {
    uid: u32,
    announced: BTreeMap<u64, AnnouncedOrder>,
    /// The number of the open file that the orders end with.
    open_file: Option<u64>,
    exit_watcher: Option<AbortOnDropHandle<()>>,
}

impl OrderEnd {
    /// The end that a text asks for. `process` opened the file, which has the number `open_file`.
    /// Fails with `Unsupported` if the process cannot be watched.
    pub fn new(until: Option<Until>, process: Option<u32>, open_file: u64) -> Result<OrderEnd> {
        let unsupported = |reason: String| {
            let message = format!(r#"the mount cannot see when this process ends ({reason}): use "until": "close""#);
            Error::new(ErrorKind::Unsupported, message)
        };
        match until {
            None => Ok(OrderEnd::Never),
            Some(Until::Close) => Ok(OrderEnd::Close(open_file)),
            Some(Until::Exit) => {
                let pid = process.and_then(|process| Pid::from_raw(process.try_into().ok()?));
                let pid = pid.ok_or_else(|| unsupported("it is in another pid namespace".to_owned()))?;
                let descriptor = pidfd_open(pid, PidfdFlags::empty()).map_err(std::io::Error::from);
                // Only its readiness is used, and that is like a pipe's.
                let descriptor = descriptor.and_then(Receiver::from_owned_fd_unchecked);
                descriptor.map(OrderEnd::Exit).map_err(|error| unsupported(error.to_string()))
            }
        }
    }
}

impl NamedOrders {
    /// The number of names in use.
    pub fn count(&self) -> usize {
        self.names.lock().len()
    }

    /// Fails with `PermissionDenied` if another user has the name.
    pub fn check_owner(&self, name: &OrderName, user: &UserCredentials) -> Result<()> {
        if self.names.lock().get(name).is_none_or(|owner| user.may_withdraw(owner.uid)) {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::PermissionDenied,
            "another user has announced an order with this name: choose another",
        ))
    }

    /// Records an epoch that was announced, or a part that `continues` one. `end` applies to all epochs of the name from
    /// now on.
    pub fn add(
        self: &Arc<Self>,
        client: &Client,
        (name, uid): (OrderName, u32),
        announced: AnnouncedOrder,
        continues: bool,
        end: OrderEnd,
    ) {
        let followed = client.announced_named();
        let mut names = self.names.lock();
        let mut epochs = names.remove(&name).map(|owner| owner.announced).unwrap_or_default();
        epochs.retain(|&number, _| followed.iter().any(|(other, epoch)| *other == name && epoch.epoch == number));
        match epochs.get_mut(&announced.epoch).filter(|_| continues) {
            Some(earlier) => earlier.add(announced),
            None => drop(epochs.insert(announced.epoch, announced)),
        }
        let mut owner = NameOwner { uid, announced: epochs, open_file: None, exit_watcher: None };
        match end {
            OrderEnd::Never => {}
            OrderEnd::Close(open_file) => owner.open_file = Some(open_file),
            OrderEnd::Exit(process) => {
                let watch = withdraw_at_exit(Arc::downgrade(self), client.clone(), name.clone(), process);
                owner.exit_watcher = Some(AbortOnDropHandle::new(tokio::spawn(watch)));
            }
        }
        names.insert(name, owner);
    }

    /// An epoch as it was announced, with its user.
    pub fn announced(&self, name: &OrderName, epoch: u64) -> Option<(u32, AnnouncedOrder)> {
        let names = self.names.lock();
        let owner = names.get(name)?;
        Some((owner.uid, owner.announced.get(&epoch)?.clone()))
    }

    /// Withdraws the orders of a name.
    pub async fn withdraw(&self, client: &Client, name: &OrderName) {
        self.withdraw_where(client, |other, _| other == name).await;
    }

    /// Withdraws the orders of a user. Root withdraws all.
    pub async fn withdraw_all(&self, client: &Client, user: &UserCredentials) {
        self.withdraw_where(client, |_, owner| user.may_withdraw(owner.uid)).await;
    }

    /// Withdraws the orders that end with an open file.
    pub async fn closed(&self, client: &Client, open_file: u64) {
        self.withdraw_where(client, |_, owner| owner.open_file == Some(open_file)).await;
    }

    async fn withdraw_where(&self, client: &Client, is_withdrawn: impl Fn(&OrderName, &NameOwner) -> bool) {
        // The owners are dropped last: one of them may own the task that runs this.
        let withdrawn: Vec<_> = self.names.lock().extract_if(|name, owner| is_withdrawn(name, owner)).collect();
        for (name, _) in &withdrawn {
            let (client, name) = (client.clone(), name.clone());
            // All files in the cache are examined. The task fails only when the runtime ends.
            tokio::task::spawn_blocking(move || client.forget_named(&name)).await.ok();
        }
    }
}

async fn withdraw_at_exit(orders: Weak<NamedOrders>, client: Client, name: OrderName, process: Receiver) {
    // Waiting fails only when the runtime ends.
    if process.readable().await.is_ok()
        && let Some(orders) = orders.upgrade()
    {
        let _turn = orders.turn.lock().await;
        orders.withdraw(&client, &name).await;
    }
}
