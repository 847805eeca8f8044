//! [`Payload`]: bytes that are sent after a message instead of inside it.
//!
//! While this thread encodes or decodes a frame, a [`Payload`] serialises as an index and a length. Otherwise it
//! serialises as ordinary bytes.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::cell::RefCell;
use std::ops::Deref;

/// Raw bytes in a message. The codec sends them after the message without copying them through the serialiser, and
/// returns them as slices of the received frame.
///
/// A slice keeps the whole frame in memory. Copy data that is kept for long out of a large frame.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Payload(pub Bytes);

impl Deref for Payload {
    type Target = Bytes;

    fn deref(&self) -> &Bytes {
        &self.0
    }
}

impl From<Bytes> for Payload {
    fn from(bytes: Bytes) -> Self {
        Payload(bytes)
    }
}

impl From<Vec<u8>> for Payload {
    fn from(bytes: Vec<u8>) -> Self {
        Payload(bytes.into())
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match detach(&self.0) {
            Some(Ok(reference)) => reference.serialize(serializer),
            Some(Err(PayloadTooLong)) => Err(serde::ser::Error::custom("payload longer than a frame can hold")),
            None => self.0.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let in_frame = SCOPE.with_borrow(|scope| matches!(scope, FrameScope::Incoming(_)));
        if !in_frame {
            return Bytes::deserialize(deserializer).map(Payload);
        }
        let reference = PayloadRef::deserialize(deserializer)?;
        take(reference).map(Payload).ok_or_else(|| serde::de::Error::custom("payload outside of its frame"))
    }
}

/// Refers to a payload by its number in the frame and its length. The message contains this instead of the payload.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct PayloadRef {
    index: u32,
    length: u32,
}

struct PayloadTooLong;

enum FrameScope {
    None,
    Outgoing(Vec<Bytes>),
    Incoming(ReceivedPayloads),
}

struct ReceivedPayloads {
    rest: Bytes,
    next: u32,
}

thread_local! {
    static SCOPE: RefCell<FrameScope> = const { RefCell::new(FrameScope::None) };
}

fn detach(bytes: &Bytes) -> Option<Result<PayloadRef, PayloadTooLong>> {
    SCOPE.with_borrow_mut(|scope| {
        let FrameScope::Outgoing(payloads) = scope else { return None };
        let (Ok(index), Ok(length)) = (u32::try_from(payloads.len()), u32::try_from(bytes.len())) else {
            return Some(Err(PayloadTooLong));
        };
        payloads.push(bytes.clone());
        Some(Ok(PayloadRef { index, length }))
    })
}

fn take(reference: PayloadRef) -> Option<Bytes> {
    SCOPE.with_borrow_mut(|scope| {
        let FrameScope::Incoming(arrived) = scope else { return None };
        if reference.index != arrived.next || reference.length as usize > arrived.rest.len() {
            return None;
        }
        arrived.next += 1;
        Some(arrived.rest.split_to(reference.length as usize))
    })
}

/// Leaves the scope on drop, however the work inside it ends.
struct ScopeGuard;

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        SCOPE.replace(FrameScope::None);
    }
}

/// Runs `encode`. Returns its result and the payloads that it encountered, in order.
pub(crate) fn collecting<T>(encode: impl FnOnce() -> T) -> (T, Vec<Bytes>) {
    SCOPE.replace(FrameScope::Outgoing(Vec::new()));
    let _leave = ScopeGuard;
    let result = encode();
    let FrameScope::Outgoing(payloads) = SCOPE.replace(FrameScope::None) else { return (result, Vec::new()) };
    (result, payloads)
}

/// Runs `decode`, whose payloads are consecutive slices of `area`. Returns its result and the rest of `area`.
pub(crate) fn handing_out<T>(area: Bytes, decode: impl FnOnce() -> T) -> (T, Bytes) {
    SCOPE.replace(FrameScope::Incoming(ReceivedPayloads { rest: area, next: 0 }));
    let _leave = ScopeGuard;
    let result = decode();
    let FrameScope::Incoming(arrived) = SCOPE.replace(FrameScope::None) else { return (result, Bytes::new()) };
    (result, arrived.rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outside_a_frame_a_payload_is_ordinary_bytes() {
        let payload = Payload::from(vec![1, 2, 3]);
        let bytes = postcard::to_vec(&payload).expect("serializes");
        assert_eq!(bytes, [3, 1, 2, 3]);
        assert_eq!(postcard::from_bytes::<Payload>(&bytes).expect("deserializes"), payload);
    }

    #[test]
    fn inside_a_frame_it_is_detached_and_handed_out_uncopied() {
        let pair = (Payload::from(vec![1, 2, 3]), Payload::from(vec![4, 5]));
        let (message, payloads) = collecting(|| postcard::to_vec(&pair).expect("serializes"));
        assert_eq!(message, [0, 3, 1, 2]);
        assert_eq!(payloads[0].as_ptr(), pair.0.as_ptr());
        let area = Bytes::from(payloads.concat());
        let start = area.as_ptr();
        let (back, rest) = handing_out(area, || postcard::from_bytes::<(Payload, Payload)>(&message));
        let back = back.expect("deserializes");
        assert_eq!(back, pair);
        assert_eq!(back.0.as_ptr(), start);
        assert!(rest.is_empty());
    }

    #[test]
    fn a_place_outside_the_area_is_refused() {
        let area = Bytes::from_static(&[9; 4]);
        for places in [[0u8, 5], [1, 1]] {
            let (result, _) = handing_out(area.clone(), || postcard::from_bytes::<Payload>(&places));
            assert!(result.is_err(), "{places:?}");
        }
    }
}
