//! Compares [`FileLocks`] with an array that has the lock mode of each byte for each owner.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;

const BYTES: u64 = 12;
const OWNERS: u64 = 4;

/// Two owners on each of two clients.
fn owner(number: u64) -> LockOwner {
    LockOwner { client: ClientId(number / 2), number }
}

fn lock(number: u64, mode: LockMode, start: u64, end: u64) -> FileLock {
    FileLock { owner: owner(number), pid: number as u32, mode, start, end }
}

fn request() -> impl Strategy<Value = (LockAction, FileLock)> {
    let action = select(vec![
        LockAction::Try,
        LockAction::Try,
        LockAction::Queue,
        LockAction::Queue,
        LockAction::Release,
        LockAction::Release,
        LockAction::Cancel,
        LockAction::Close,
    ]);
    let mode = select(vec![LockMode::Shared, LockMode::Exclusive]);
    (action, 0..OWNERS, mode, 0..BYTES, 0..BYTES)
        .prop_map(|(action, number, mode, one, other)| (action, lock(number, mode, one.min(other), one.max(other))))
}

/// The lock of each owner on each byte.
#[derive(Clone, Debug, Default, PartialEq)]
struct Bytes([[Option<LockMode>; BYTES as usize]; OWNERS as usize]);

impl Bytes {
    fn set(&mut self, lock: &FileLock, mode: Option<LockMode>) {
        self.0[lock.owner.number as usize][lock.start as usize..=lock.end as usize].fill(mode);
    }

    fn has(&self, lock: &FileLock) -> bool {
        let range = lock.start as usize..=lock.end as usize;
        self.0[lock.owner.number as usize][range].iter().all(|mode| *mode == Some(lock.mode))
    }

    fn is_free(&self, lock: &FileLock) -> bool {
        let others = self.0.iter().enumerate().filter(|(number, _)| *number as u64 != lock.owner.number);
        let mut held = others.flat_map(|(_, bytes)| &bytes[lock.start as usize..=lock.end as usize]).flatten();
        held.all(|mode| (*mode, lock.mode) == (LockMode::Shared, LockMode::Shared))
    }

    fn of(locks: &FileLocks) -> Bytes {
        let mut bytes = Bytes::default();
        for held in &locks.held {
            assert!((held.start..=held.end).all(|at| bytes.0[held.owner.number as usize][at as usize].is_none()));
            bytes.set(held, Some(held.mode));
        }
        bytes
    }
}

/// Applies a request to the array. `queue` contains the waiting requests.
fn apply_naively(bytes: &mut Bytes, queue: &mut Vec<FileLock>, action: LockAction, lock: &FileLock) -> bool {
    let is_done = match action {
        LockAction::Try | LockAction::Queue if !bytes.is_free(lock) => {
            if action == LockAction::Queue && !queue.contains(lock) {
                queue.push(*lock);
            }
            return false;
        }
        LockAction::Try | LockAction::Queue => {
            bytes.set(lock, Some(lock.mode));
            queue.retain(|queued| queued != lock);
            true
        }
        LockAction::Release => {
            bytes.set(lock, None);
            true
        }
        LockAction::Cancel => {
            queue.retain(|queued| queued != lock);
            return bytes.has(lock);
        }
        LockAction::Close => {
            let is_of_client = |number: u64| owner(number).client == lock.owner.client;
            (0..OWNERS).filter(|number| is_of_client(*number)).for_each(|number| bytes.0[number as usize].fill(None));
            queue.retain(|queued| !is_of_client(queued.owner.number));
            true
        }
    };
    queue.retain(|queued| {
        let is_free = bytes.is_free(queued);
        if is_free {
            bytes.set(queued, Some(queued.mode));
        }
        !is_free
    });
    is_done
}

proptest! {
    #[test]
    fn ranges_are_locked_as_each_byte_would_be(requests in vec(request(), 1..60)) {
        let (mut locks, mut bytes, mut queue) = (FileLocks::default(), Bytes::default(), Vec::new());
        for (action, lock) in requests {
            let conflict = locks.apply(action, lock).expect("is possible");
            let is_done = apply_naively(&mut bytes, &mut queue, action, &lock);
            prop_assert_eq!(conflict.is_none(), is_done, "{:?} {:?}", action, lock);
            prop_assert_eq!(&Bytes::of(&locks), &bytes);
            prop_assert_eq!(&locks.queue, &queue);
            let is_canonical = |pair: &[FileLock]| {
                let [one, next] = pair else { return false };
                let are_one = one.owner == next.owner && one.mode == next.mode && one.end + 1 == next.start;
                (one.owner, one.start) < (next.owner, next.start) && !are_one
            };
            prop_assert!(locks.held.windows(2).all(is_canonical), "{:?}", locks.held);
        }
    }
}

#[test]
fn a_lock_goes_to_the_request_that_waits_longest() {
    let mut locks = FileLocks::default();
    let whole = |number| lock(number, LockMode::Exclusive, 0, LOCK_END_MAX);
    assert_eq!(locks.apply(LockAction::Try, whole(0)).expect("locks"), None);
    assert_eq!(locks.apply(LockAction::Queue, whole(1)).expect("waits"), Some(whole(0)));
    assert_eq!(locks.apply(LockAction::Queue, whole(2)).expect("waits"), Some(whole(0)));
    assert_eq!(locks.apply(LockAction::Release, whole(0)).expect("releases"), None);
    assert_eq!(locks.apply(LockAction::Try, whole(0)).expect("is refused"), Some(whole(1)), "it has to wait in line");
    assert_eq!(locks.apply(LockAction::Queue, whole(1)).expect("has it"), None);
    assert_eq!(locks.apply(LockAction::Release, whole(1)).expect("releases"), None);
    assert_eq!(locks.held, [whole(2)]);
}

#[test]
fn a_silent_client_loses_its_locks_and_is_refused_until_it_has_closed_the_file() {
    let mut locks = FileLocks::default();
    let whole = |number| lock(number, LockMode::Exclusive, 0, LOCK_END_MAX);
    locks.apply(LockAction::Try, whole(0)).expect("locks");
    locks.apply(LockAction::Queue, whole(2)).expect("waits");
    locks.expire(ClientId(0));
    assert_eq!(locks.held, [whole(2)]);
    let refused = |locks: &mut FileLocks, action| locks.apply(action, whole(1)).err().map(|error| error.kind());
    for action in [LockAction::Try, LockAction::Queue, LockAction::Release] {
        assert_eq!(refused(&mut locks, action), Some(ErrorKind::LockLost));
    }
    locks.apply(LockAction::Close, whole(0)).expect("closes");
    assert_eq!(refused(&mut locks, LockAction::Try), None);
    locks.expire(ClientId(7));
    assert_eq!(locks.lost, [], "it had none to lose");
}

#[test]
#[ignore = "long tier"]
fn impossible_and_too_many_ranges_are_refused() {
    let mut locks = FileLocks::default();
    let mut attempt = |start, end| locks.apply(LockAction::Try, lock(0, LockMode::Shared, start, end));
    for (start, end) in [(2, 1), (0, LOCK_END_MAX + 1), (u64::MAX, u64::MAX)] {
        assert_eq!(attempt(start, end).expect_err("is impossible").kind(), ErrorKind::InvalidInput);
    }
    for number in 0..HELD_MAX as u64 {
        attempt(2 * number, 2 * number).expect("locks");
    }
    assert_eq!(attempt(1 << 40, 1 << 40).expect_err("too many").kind(), ErrorKind::TooLarge);
    attempt(0, 1 << 40).expect("fewer than before");
    assert_eq!(locks.held.len(), 1);
}
