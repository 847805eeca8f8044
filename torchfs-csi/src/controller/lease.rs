//! [`ControllerLease`]: lets only one controller act. Two would revoke each other's new tokens.
//!
//! No clocks are compared: a lease has expired when its object has not changed for [`DURATION`].

use crate::api::{KubernetesApi, text};
use crate::error::Result;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

const DURATION: Duration = Duration::from_secs(30);
/// The holder stops this long after its last renewal began, and so before another one starts.
const RENEWAL_DEADLINE: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_secs(3);

pub struct ControllerLease<'a> {
    pub api: &'a KubernetesApi,
    pub name: &'a str,
    /// The name of this pod.
    pub holder: &'a str,
}

impl ControllerLease<'_> {
    /// Waits for the lease, and returns since when it is held.
    pub async fn acquire(&self) -> Instant {
        let mut seen = (Value::Null, Instant::now());
        loop {
            let begin = Instant::now();
            match self.try_acquire(&mut seen).await {
                Ok(true) => return begin,
                Ok(false) => {}
                Err(error) => tracing::warn!("cannot get the lease {}: {}", self.name, error.message()),
            }
            sleep(INTERVAL).await;
        }
    }

    async fn try_acquire(&self, seen: &mut (Value, Instant)) -> Result<bool> {
        let lease = self.api.find(&self.path()).await?.unwrap_or_default();
        if holder(&lease) != holder(&seen.0) && self.is_foreign(&lease) {
            tracing::info!("waiting for the controller {}, which has the lease", holder(&lease));
        }
        if lease != seen.0 {
            *seen = (lease, Instant::now());
        }
        if self.is_foreign(&seen.0) && seen.1.elapsed() < DURATION {
            return Ok(false);
        }
        self.write(&seen.0, self.holder).await.map(|()| true)
    }

    /// Renews the lease. Returns when it may be lost.
    pub async fn hold(&self, mut since: Instant) -> Status {
        let mut cause = "no response".to_owned();
        loop {
            let renew = async {
                sleep(INTERVAL).await;
                let begin = Instant::now();
                self.pass_to(self.holder).await.map(|()| begin)
            };
            match timeout_at(since + RENEWAL_DEADLINE, renew).await {
                Ok(Ok(begin)) => since = begin,
                Ok(Err(error)) => error.message().clone_into(&mut cause),
                Err(_) => return Status::aborted(format!("cannot renew the lease {}: {cause}", self.name)),
            }
        }
    }

    /// Spares the next controller its wait.
    pub async fn release(&self) {
        if !matches!(timeout(INTERVAL, self.pass_to("")).await, Ok(Ok(()))) {
            tracing::info!("the lease was not released, and expires by itself");
        }
    }

    async fn pass_to(&self, next: &str) -> Result<()> {
        let lease = self.api.find(&self.path()).await?.unwrap_or_default();
        if self.is_foreign(&lease) {
            return Err(Status::aborted(format!("{} has it", holder(&lease))));
        }
        self.write(&lease, next).await
    }

    /// Fails if the object is no longer `earlier`.
    async fn write(&self, earlier: &Value, holder: &str) -> Result<()> {
        let now = chrono::DateTime::<chrono::Utc>::from(SystemTime::now());
        let lease = json!({
            "metadata": {"name": self.name, "resourceVersion": earlier["metadata"]["resourceVersion"]},
            "spec": {
                "holderIdentity": holder,
                "leaseDurationSeconds": DURATION.as_secs(),
                "renewTime": now.to_rfc3339_opts(chrono::SecondsFormat::Micros, true),
            },
        });
        match earlier {
            Value::Null => self.api.create(&self.collection(), &lease).await.map(drop),
            _ => self.api.patch(&self.path(), &lease).await,
        }
    }

    fn is_foreign(&self, lease: &Value) -> bool {
        !["", self.holder].contains(&holder(lease))
    }

    fn collection(&self) -> String {
        format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.api.namespace())
    }

    fn path(&self) -> String {
        format!("{}/{}", self.collection(), self.name)
    }
}

fn holder(lease: &Value) -> &str {
    text(&lease["spec"]["holderIdentity"])
}
