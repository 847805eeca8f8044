//! [`ScheduleFile`]: the file `.torchfs/schedule`, which accepts orders and shows their state. docs/mount/schedule.md
//! defines it.

use super::input::{ByteBudget, ControlInput};
use super::json;
use super::loop_report::LoopReport;
use super::named_orders::{NamedOrders, OrderEnd, Until};
use super::order_text::{OrderRequest, parse_request};
use crate::UserCredentials;
use crate::cache::{EpochReads, with_caller};
use crate::client::{AnnouncedOrder, Client, EpochOrder, RecordOrder};
use crate::policy::OrderName;
use crate::{Error, ErrorKind, Result};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use torchfs_protocol::blocking::blocking;

/// Maximum number of epochs whose order is remembered.
const EPOCHS_MAX: usize = 64;

/// Maximum number of epochs that an ordinary user may skip.
const EPOCHS_SKIPPED_MAX: u64 = 1_000_000;

/// `.torchfs/schedule` of one mount.
#[derive(Debug)]
pub struct ScheduleFile {
    mountpoint: PathBuf,
    budget: ByteBudget,
    orders: Mutex<AnnouncedOrders>,
    named: Arc<NamedOrders>,
    /// How often the file was opened for writing.
    opens: AtomicU64,
}

#[derive(Debug, Default)]
struct AnnouncedOrders {
    /// The epochs without a name, with the user that announced each.
    announced: BTreeMap<u64, (u32, AnnouncedOrder)>,
    /// The error of the last text, with the user that wrote it.
    error: Option<(u32, String)>,
}

/// An order that is being written through one open of the file.
#[derive(Debug)]
pub struct OrderInput {
    /// The user that opened the file. Its permissions decide which files it can announce, and which orders it can
    /// replace.
    user: UserCredentials,
    /// The process that opened the file, if the mount can see it.
    process: Option<u32>,
    /// Distinguishes this open from all others.
    number: u64,
    /// The epoch of a text that does not name one. It stays when the text grows.
    epoch: Arc<OnceLock<u64>>,
    state: Mutex<OrderText>,
}

#[derive(Debug)]
struct OrderText {
    /// Shared while it is being parsed.
    input: Arc<ControlInput>,
    /// Something was written since the last announcement.
    has_changed: bool,
    /// Orders end with this open file. Its text is released.
    holds_orders: bool,
}

/// What the first line of a text says besides its order, for an order that has no text.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct OrderTerms {
    /// The epoch is read from now on.
    pub begins: bool,
    /// The orders of the name end when their input is [withdrawn](ScheduleFile::withdraw_with).
    pub ends_with_input: bool,
}

/// The content of the file for readers.
#[derive(Debug, Serialize)]
struct ScheduleStatus {
    epochs: Vec<EpochStatus>,
    names: usize,
    /// Tells programs that texts may have ranges.
    ranges: bool,
    /// The same for reports of training loops.
    loop_time: bool,
    error: Option<String>,
}

#[derive(Debug, Serialize)]
struct EpochStatus {
    name: Option<OrderName>,
    epoch: u64,
    entries: u64,
    read: u64,
    bytes: u64,
    unknown: u64,
    unknown_first: Option<String>,
    repeated: u64,
    repeated_first: Option<String>,
    #[serde(flatten)]
    reads: EpochReads,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl ScheduleFile {
    /// Creates the file of the mount on `mountpoint`.
    pub(super) fn new(mountpoint: PathBuf, budget: ByteBudget) -> Self {
        ScheduleFile { mountpoint, budget, orders: Mutex::default(), named: Arc::default(), opens: AtomicU64::new(0) }
    }

    /// Opens the file for writing an order.
    pub fn open(&self, user: UserCredentials) -> OrderInput {
        self.open_by(user, None)
    }

    /// As [`ScheduleFile::open`], with the process that opens the file.
    pub fn open_by(&self, user: UserCredentials, process: Option<u32>) -> OrderInput {
        let input = Arc::new(ControlInput::new(&self.budget, user.uid));
        let state = Mutex::new(OrderText { input, has_changed: false, holds_orders: false });
        OrderInput { user, process, number: self.opens.fetch_add(1, Ordering::Relaxed), epoch: Arc::default(), state }
    }

    /// Appends to an order: see [`ControlInput::write`]. Fails with `InvalidInput` while the order is being announced.
    pub fn write(&self, order: &OrderInput, offset: Option<u64>, data: &[u8]) -> Result<()> {
        let written = order.write(offset, data);
        if let Err(error) = &written {
            lock(&self.orders).error = Some((order.user.uid, error.to_string()));
        }
        written
    }

    /// Announces the order if it has changed since the last time. Fails with `InvalidInput` if the text is invalid.
    pub async fn announce(&self, client: &Client, order: &OrderInput) -> Result<()> {
        let report = lock(&order.state).input.bytes().ok().and_then(LoopReport::parse);
        if let Some(report) = report {
            if order.take().is_some() {
                self.note_loop_time(client, order, &report);
            }
            return Ok(());
        }
        let _turn = self.named.turn.lock().await;
        let Some(input) = order.take() else { return Ok(()) };
        let result = self.announce_text(client, input, order).await;
        lock(&self.orders).error = result.as_ref().err().map(|error| (order.user.uid, error.to_string()));
        result
    }

    /// It takes no turn, because the loop must not wait for the announcements of others.
    fn note_loop_time(&self, client: &Client, open: &OrderInput, report: &LoopReport) {
        let matches = |name: &OrderName| report.is_for(name) && self.named.check_owner(name, &open.user).is_ok();
        client.note_loop_time(&matches, report.epoch, report.loop_time);
    }

    async fn announce_text(&self, client: &Client, text: Arc<ControlInput>, open: &OrderInput) -> Result<()> {
        let (mountpoint, epoch, asked) = (self.mountpoint.clone(), open.epoch.clone(), client.clone());
        let default_epoch = move |name: Option<&OrderName>| *epoch.get_or_init(|| next_epoch(&asked, name));
        let parse = move || parse_request(text.bytes()?, Some(&mountpoint), default_epoch);
        self.execute(client, blocking(parse).await?, open).await
    }

    /// Announces a complete text. One input takes any number of them. Orders with `until` end when the input is
    /// [withdrawn](ScheduleFile::withdraw_with).
    pub async fn announce_whole(&self, client: &Client, open: &OrderInput, text: Bytes) -> Result<()> {
        if let Some(report) = LoopReport::parse(&text) {
            self.note_loop_time(client, open, &report);
            return Ok(());
        }
        let _turn = self.named.turn.lock().await;
        let asked = client.clone();
        let announce = async {
            let request = blocking(move || parse_request(&text, None, |name| next_epoch(&asked, name))).await?;
            self.execute(client, OrderRequest { until: request.until.and(Some(Until::Close)), ..request }, open).await
        };
        let result = announce.await;
        lock(&self.orders).error = result.as_ref().err().map(|error| (open.user.uid, error.to_string()));
        result
    }

    /// Announces an order of records. Texts with its name begin its epochs and withdraw it. The permissions of the input's
    /// user are not checked. Fails with `PermissionDenied` if another user has the name.
    pub async fn announce_records(
        &self,
        client: &Client,
        open: &OrderInput,
        order: RecordOrder,
        terms: OrderTerms,
    ) -> Result<AnnouncedOrder> {
        let name = (order.name().clone(), order.continues());
        self.announce_without_text(client, open, name, terms, client.announce_records(order)).await
    }

    /// Makes the orders of a name, which `announce` adds to, those of an input.
    pub async fn announce_without_text(
        &self,
        client: &Client,
        open: &OrderInput,
        (name, continues): (OrderName, bool),
        terms: OrderTerms,
        announce: impl Future<Output = Result<AnnouncedOrder>>,
    ) -> Result<AnnouncedOrder> {
        let _turn = self.named.turn.lock().await;
        self.named.check_owner(&name, &open.user)?;
        let announced = announce.await?;
        let end = if terms.ends_with_input { OrderEnd::Close(open.number) } else { OrderEnd::Never };
        self.named.add(client, (name.clone(), open.user.uid), announced.clone(), continues, end);
        lock(&open.state).holds_orders |= terms.ends_with_input;
        if terms.begins {
            begin_epoch(client, name, announced.epoch).await;
        }
        Ok(announced)
    }

    /// Withdraws the orders that end with an input.
    pub async fn withdraw_with(&self, client: &Client, open: &OrderInput) {
        let holds_orders = lock(&open.state).holds_orders;
        if holds_orders {
            let _turn = self.named.turn.lock().await;
            self.named.closed(client, open.number).await;
        }
    }

    fn execute<'a>(
        &'a self,
        client: &'a Client,
        request: OrderRequest,
        open: &'a OrderInput,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if let Some(name) = request.name.clone() {
                return self.announce_named(client, name, request, open).await;
            }
            let user = &open.user;
            let Some(order) = request.order else {
                self.forget(client, user);
                self.named.withdraw_all(client, user).await;
                return Ok(());
            };
            check_skipped(user, next_epoch(client, None), order.epoch())?;
            self.check_replaced(client, user, order.epoch())?;
            let announced = announce_for(client, user, order).await?;
            let mut orders = lock(&self.orders);
            orders.announced.insert(announced.epoch, (user.uid, announced));
            while orders.announced.len() > EPOCHS_MAX {
                orders.announced.pop_first();
            }
            Ok(())
        })
    }

    async fn announce_named(
        &self,
        client: &Client,
        name: OrderName,
        request: OrderRequest,
        open: &OrderInput,
    ) -> Result<()> {
        let OrderRequest { epoch, order, begins, continues, until, .. } = request;
        self.named.check_owner(&name, &open.user)?;
        match order {
            Some(order) => {
                let end = OrderEnd::new(until, open.process, open.number)?;
                let announced = announce_for(client, &open.user, order).await?;
                self.named.add(client, (name.clone(), open.user.uid), announced, continues, end);
                if until == Some(Until::Close) {
                    let input = Arc::new(ControlInput::new(&self.budget, open.user.uid));
                    *lock(&open.state) = OrderText { input, has_changed: false, holds_orders: true };
                }
            }
            None if continues && !begins => {}
            None if !begins => self.named.withdraw(client, &name).await,
            None if client.announced_named().iter().any(|(other, known)| *other == name && known.epoch == epoch) => {}
            None => {
                let message = format!("epoch {epoch} cannot begin: it is not announced under this name; add its lines");
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
        }
        if begins {
            begin_epoch(client, name, epoch).await;
        }
        Ok(())
    }

    /// An order withdraws the orders of its epoch and of later ones. Only root may withdraw orders of other users that
    /// are still needed.
    fn check_replaced(&self, client: &Client, user: &UserCredentials, epoch: u64) -> Result<()> {
        let orders = lock(&self.orders);
        let later = client.announced().into_iter().filter(|other| other.epoch >= epoch && other.read < other.entries);
        let Some(other) = later.map(|other| other.epoch).find(|other| !orders.may_withdraw(user, *other)) else {
            return Ok(());
        };
        let message = format!(
            "epoch {epoch} would replace epoch {other}, which another user announced: omit the number or use a higher one"
        );
        Err(Error::new(ErrorKind::PermissionDenied, message))
    }

    /// Withdraws the orders without a name of a user, or for root of all users.
    fn forget(&self, client: &Client, user: &UserCredentials) {
        let mut orders = lock(&self.orders);
        client.forget_epochs(|epoch| orders.may_withdraw(user, epoch));
        orders.announced.retain(|_, (owner, _)| !user.may_withdraw(*owner));
    }

    /// Closes the file. If nothing was written to it, the user's orders without a name are withdrawn.
    pub fn close(&self, client: &Client, order: &OrderInput) {
        if order.is_untouched() {
            self.forget(client, &order.user);
            lock(&self.orders).error = None;
        }
    }

    /// As [`ScheduleFile::close`], and withdraws the named orders that end now.
    pub async fn release(&self, client: &Client, order: &OrderInput) {
        self.close(client, order);
        self.withdraw_with(client, order).await;
        if order.is_untouched() {
            let _turn = self.named.turn.lock().await;
            self.named.withdraw_all(client, &order.user).await;
        }
    }

    /// Returns the state of the announced orders as JSON. Names in an order and errors in a text are shown only to the
    /// user that wrote it, and to root.
    pub fn text(&self, client: &Client, user: &UserCredentials) -> String {
        let orders = lock(&self.orders);
        let unnamed = client.announced().into_iter().map(|followed| (None, followed));
        let named = client.announced_named().into_iter().map(|(name, followed)| (Some(name), followed));
        let shown = unnamed.chain(named).map(|(name, followed)| {
            let known = match &name {
                Some(name) => self.named.announced(name, followed.epoch),
                None => orders.announced.get(&followed.epoch).cloned(),
            };
            let (owner, announced) = known.unwrap_or_default();
            let announced = if user.may_withdraw(owner) { announced } else { announced.without_names() };
            let mut reads = client.epoch_reads(name.as_ref(), followed.epoch);
            reads.unnamed_examples.take_if(|_| !user.may_withdraw(owner));
            EpochStatus {
                name,
                epoch: followed.epoch,
                entries: followed.entries,
                read: followed.read,
                bytes: announced.bytes,
                unknown: announced.unknown + announced.not_files,
                unknown_first: announced.first_unknown.or(announced.first_not_file),
                repeated: announced.repeated,
                repeated_first: announced.first_repeated,
                reads,
            }
        });
        json(&ScheduleStatus {
            epochs: shown.collect(),
            names: self.named.count(),
            ranges: true,
            loop_time: true,
            error: orders.error_for(user),
        })
    }
}

/// The number after the last announced epoch of a name, or of those without one.
fn next_epoch(client: &Client, name: Option<&OrderName>) -> u64 {
    let last = match name {
        Some(name) => client
            .announced_named()
            .into_iter()
            .filter(|(other, _)| other == name)
            .map(|(_, it)| it)
            .max_by_key(|it| it.epoch),
        None => client.announced().pop(),
    };
    last.map_or(0, |last| last.epoch + 1)
}

async fn begin_epoch(client: &Client, name: OrderName, epoch: u64) {
    let client = client.clone();
    // The task fails only when the runtime ends.
    tokio::task::spawn_blocking(with_caller(move || client.begin_epoch(&name, epoch))).await.ok();
}

fn announce_for<'a>(
    client: &'a Client,
    user: &'a UserCredentials,
    order: EpochOrder,
) -> BoxFuture<'a, Result<AnnouncedOrder>> {
    Box::pin(async move {
        client.announce(order.readable_by(user.clone())).await.map_err(|error| match error.kind() {
            // `NotFound` would seem to refer to the control file.
            ErrorKind::NotFound => Error::new(ErrorKind::InvalidInput, error.to_string()),
            _ => error,
        })
    })
}

/// Refuses a number that is too high. The next order without a number follows the highest one, so numbers must remain
/// for other users.
fn check_skipped(user: &UserCredentials, next: u64, epoch: u64) -> Result<()> {
    if user.is_root() || epoch.saturating_sub(next) <= EPOCHS_SKIPPED_MAX {
        return Ok(());
    }
    let message = format!(
        "epoch {epoch} is too far from the next one, {next}: only root may skip more than {EPOCHS_SKIPPED_MAX}"
    );
    Err(Error::new(ErrorKind::InvalidInput, message))
}

impl AnnouncedOrders {
    fn may_withdraw(&self, user: &UserCredentials, epoch: u64) -> bool {
        user.is_root() || self.announced.get(&epoch).is_some_and(|(owner, _)| user.may_withdraw(*owner))
    }

    fn error_for(&self, user: &UserCredentials) -> Option<String> {
        self.error.as_ref().filter(|(writer, _)| user.may_withdraw(*writer)).map(|(_, error)| error.clone())
    }
}

impl OrderInput {
    fn write(&self, offset: Option<u64>, data: &[u8]) -> Result<()> {
        let mut state = lock(&self.state);
        state.has_changed = true;
        let busy = || {
            Error::new(
                ErrorKind::InvalidInput,
                "the order is being processed: continue to write when close or fsync has returned",
            )
        };
        match Arc::get_mut(&mut state.input) {
            Some(input) => input.write(offset, data),
            None => Err(busy()).inspect_err(|error| state.input.fail(error)),
        }
    }

    fn is_untouched(&self) -> bool {
        let state = lock(&self.state);
        !state.holds_orders && state.input.is_untouched()
    }

    /// Returns the text if it has changed.
    fn take(&self) -> Option<Arc<ControlInput>> {
        let mut state = lock(&self.state);
        std::mem::take(&mut state.has_changed).then(|| state.input.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ordinary_user_cannot_announce_the_highest_epoch_and_leave_none_to_others() {
        let user = UserCredentials { uid: 1234, gid: 1234, groups: Vec::new() };
        let highest = i64::MAX as u64;
        assert_eq!(check_skipped(&user, 3, highest).expect_err("refused").kind(), ErrorKind::InvalidInput);
        check_skipped(&UserCredentials::ROOT, 3, highest).expect("root may");
        for epoch in [0, 3, 3 + EPOCHS_SKIPPED_MAX] {
            check_skipped(&user, 3, epoch).expect("leaves enough");
        }
    }

    #[test]
    fn of_a_text_that_lacks_a_part_nothing_counts() {
        let schedule = ScheduleFile::new("/mnt".into(), ByteBudget::default());
        let (whole, cut) = (schedule.open(UserCredentials::ROOT), schedule.open(UserCredentials::ROOT));
        for order in [&whole, &cut] {
            schedule.write(order, Some(0), b"a\nb").expect("at its end");
        }
        let failed = schedule.write(&cut, Some(100), b"c\n").expect_err("not at its end");
        schedule.write(&cut, Some(3), b"c\n").expect("at its end");
        let input = whole.take().expect("is news");
        assert_eq!(input.bytes().expect("is whole"), b"a\nb");
        assert!(whole.take().is_none());
        assert!(schedule.write(&whole, Some(3), b"c").is_err(), "it is being understood");
        drop(input);
        for order in [&cut, &whole] {
            let error = order.take().expect("is news").bytes().expect_err("lacks a part");
            assert_eq!(error.kind(), failed.kind(), "{error}");
            assert!(error.to_string().contains("none of it counts"), "{error}");
        }
    }
}
