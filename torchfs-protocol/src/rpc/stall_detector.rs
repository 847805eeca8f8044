//! [`StallDetector`]: decides when the server closes a connection. A peer that stops in the middle of a frame occupies
//! a buffer. A peer that reads no responses occupies their memory. An idle peer occupies a connection slot.
//!
//! The detector samples a connection every few seconds, so frames cost nothing. It counts samples instead of time. A
//! server that was itself suspended therefore does not blame its peers.

use std::time::Duration;

/// Time between two samples.
pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// Samples (30 s) after which a frame or a response that makes no progress closes the connection. This is three times
/// what a client waits for a silent node.
const STUCK_SAMPLES_MAX: u32 = 15;

/// Bytes that a peer must read between two samples while responses to others wait for memory.
const TAKEN_BYTES_MIN: u64 = 256 * 1024;

/// Samples (5 min) without any traffic or request after which a connection is closed. The client connects again with
/// its next request.
const IDLE_SAMPLES_MAX: u32 = 150;

/// The state of a connection at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ConnectionSample {
    /// Frames received completely.
    pub(super) frames: u64,
    /// How often received bytes were progress.
    pub(super) received_steps: u64,
    /// Bytes sent.
    pub(super) sent_bytes: u64,
    /// A frame has begun, and the peer has not sent the rest.
    pub(super) is_receiving: bool,
    /// Bytes wait for the peer to read them.
    pub(super) is_sending: bool,
    /// Requests without a response.
    pub(super) requests: usize,
    /// Responses to other connections wait for memory.
    pub(super) others_wait: bool,
}

impl ConnectionSample {
    fn is_stuck_since(self, before: ConnectionSample) -> bool {
        let has_received = (self.frames, self.received_steps) != (before.frames, before.received_steps);
        let receiving = self.is_receiving && before.is_receiving && !has_received;
        let sending = self.is_sending && before.is_sending && self.sent_bytes == before.sent_bytes;
        receiving || sending
    }

    fn is_blocking_others_since(self, before: ConnectionSample) -> bool {
        let taken_bytes = self.sent_bytes - before.sent_bytes;
        self.others_wait && self.is_sending && before.is_sending && taken_bytes < TAKEN_BYTES_MIN
    }

    fn is_idle_since(self, before: ConnectionSample) -> bool {
        self.requests == 0 && self == before
    }
}

/// The samples of one connection so far.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    before: ConnectionSample,
    stuck_samples: u32,
    idle_samples: u32,
}

impl StallDetector {
    /// Adds a sample. Returns `true` when the connection has to be closed.
    pub(super) fn should_disconnect(&mut self, sample: ConnectionSample) -> bool {
        self.stuck_samples = if sample.is_stuck_since(self.before) { self.stuck_samples + 1 } else { 0 };
        self.idle_samples = if sample.is_idle_since(self.before) { self.idle_samples + 1 } else { 0 };
        let is_in_the_way = sample.is_blocking_others_since(std::mem::replace(&mut self.before, sample));
        is_in_the_way || self.stuck_samples >= STUCK_SAMPLES_MAX || self.idle_samples >= IDLE_SAMPLES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of samples until the connection is closed.
    fn samples(mut sample: impl FnMut(u64) -> ConnectionSample) -> Option<u64> {
        let mut detector = StallDetector::default();
        (1..1000).find(|&number| detector.should_disconnect(sample(number)))
    }

    #[test]
    fn a_peer_that_stops_in_a_frame_is_disconnected() {
        let stuck = ConnectionSample { frames: 3, is_receiving: true, requests: 1, ..ConnectionSample::default() };
        assert_eq!(samples(|_| stuck), Some(u64::from(STUCK_SAMPLES_MAX) + 1));
        // One frame follows the other, though each sample finds one arriving.
        assert_eq!(samples(|number| ConnectionSample { frames: number, ..stuck }), None);
        assert_eq!(samples(|number| ConnectionSample { received_steps: number / 10, ..stuck }), None, "a slow link");
    }

    #[test]
    fn a_peer_that_reads_no_responses_is_disconnected() {
        let full = ConnectionSample { is_sending: true, sent_bytes: 7, requests: 9, ..ConnectionSample::default() };
        assert_eq!(samples(|_| full), Some(u64::from(STUCK_SAMPLES_MAX) + 1));
        assert_eq!(samples(|number| ConnectionSample { sent_bytes: number, ..full }), None);
    }

    #[test]
    fn a_slow_reader_is_disconnected_while_others_wait() {
        let slow = |number| ConnectionSample {
            is_sending: true,
            sent_bytes: number * 1000,
            requests: 9,
            ..ConnectionSample::default()
        };
        assert_eq!(samples(slow), None);
        assert_eq!(samples(|number| ConnectionSample { others_wait: true, ..slow(number) }), Some(2));
        let fast =
            |number| ConnectionSample { sent_bytes: number * TAKEN_BYTES_MIN, others_wait: true, ..slow(number) };
        assert_eq!(samples(fast), None);
    }

    #[test]
    fn only_a_connection_without_requests_is_idle() {
        let idle = ConnectionSample { frames: 5, sent_bytes: 100, ..ConnectionSample::default() };
        assert_eq!(samples(|_| idle), Some(u64::from(IDLE_SAMPLES_MAX) + 1));
        assert_eq!(
            samples(|_| ConnectionSample { requests: 1, ..idle }),
            None,
            "a request may take as long as it takes"
        );
        assert_eq!(
            samples(|number| ConnectionSample { frames: 5 + number / 30, ..idle }),
            None,
            "one request a minute"
        );
    }
}
