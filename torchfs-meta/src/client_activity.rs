//! [`ClientActivity`]: tracks when the leader last heard from clients that may hold locks or delegations.

use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::ClientId;

/// Silence is measured in the time during which this node led and received requests. A new term starts from zero.
#[derive(Debug, Default)]
pub struct ClientActivity {
    /// How long this leader has received requests.
    listened: Duration,
    since: Option<Instant>,
    /// The value of `listened` at the last request of each client.
    heard: HashMap<ClientId, Duration>,
}

impl ClientActivity {
    /// Records a request of a client. Returns whether it is the client's first request to this node.
    pub fn note(&mut self, client: ClientId) -> bool {
        self.heard.insert(client, self.listened).is_none()
    }

    /// Adds the time since the last call, but at most `gap_max`. A longer gap means that the leader itself was delayed.
    pub fn listen(&mut self, now: Instant, gap_max: Duration) {
        let gap = self.since.replace(now).map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        self.listened += gap.min(gap_max);
    }

    /// How long this leader has received requests.
    pub fn listened(&self) -> Duration {
        self.listened
    }

    /// That time at the last request of a client, unless it is forgotten.
    pub fn heard(&self, client: ClientId) -> Option<Duration> {
        self.heard.get(&client).copied()
    }

    /// Returns the clients that were silent for longer than `expiry`.
    pub fn silent(&mut self, clients: Vec<ClientId>, expiry: Duration) -> Vec<ClientId> {
        if self.listened <= expiry {
            return Vec::new();
        }
        self.heard.retain(|_, heard| self.listened - *heard <= expiry);
        clients.into_iter().filter(|client| !self.heard.contains_key(client)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXPIRY: Duration = Duration::from_secs(30);
    const CLIENTS: [ClientId; 2] = [ClientId(1), ClientId(2)];

    #[test]
    fn a_client_is_silent_only_while_the_leader_listens() {
        let (mut activity, start) = (ClientActivity::default(), Instant::now());
        let listen = |activity: &mut ClientActivity, seconds: u64| {
            activity.listen(start + Duration::from_secs(seconds), Duration::from_secs(1));
        };
        (0..=30).for_each(|second| listen(&mut activity, second));
        assert_eq!(activity.silent(CLIENTS.to_vec(), EXPIRY), [], "it has not listened for long enough");
        activity.note(ClientId(2));
        listen(&mut activity, 31);
        assert_eq!(activity.silent(CLIENTS.to_vec(), EXPIRY), [ClientId(1)]);
        listen(&mut activity, 1000);
        assert_eq!(activity.silent(CLIENTS.to_vec(), EXPIRY), [ClientId(1)], "nobody could reach it");
        (1001..=1029).for_each(|second| listen(&mut activity, second));
        assert_eq!(activity.silent(CLIENTS.to_vec(), EXPIRY), CLIENTS);
    }
}
