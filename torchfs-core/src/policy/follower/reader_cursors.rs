//! [`ReaderCursors`]: the readers of an order, such as the workers of a data loader, distinguished by their places in
//! it.

/// An open at most this far from a cursor is of the same reader. Most batches are longer.
pub const CURSOR_PLACES: u64 = 4;

/// Most cursors at the same time.
const CURSORS_MAX: usize = 16;

/// A cursor is removed after this many opens of other readers.
pub const CURSOR_OPENS: u64 = 64;

/// Stray opens raise both limits by this factor.
const STRAY_SCALE: usize = 8;

/// A cursor with this many opens is a worker, even among stray ones.
pub const WORKER_RUN: u32 = 4;

/// One reader of the order, such as a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReaderCursor {
    /// The number of its first open.
    pub id: u64,
    /// One after the furthest place that it opened.
    pub next: u64,
    /// How many files it opened.
    pub run: u32,
    /// The number of its latest open.
    moved: u64,
}

/// The cursors of one order. The one that moved last is the last.
#[derive(Debug, Default)]
pub(super) struct ReaderCursors {
    all: Vec<ReaderCursor>,
    opens: u64,
}

impl ReaderCursors {
    /// Records the place of an open. Returns how many opens its cursor has.
    ///
    /// `among_strays`, a worker opens its files at longer intervals, and only the next places continue a short run.
    pub fn opened(&mut self, place: u64, among_strays: bool) -> u32 {
        self.opens += 1;
        let (opens, scale) = (self.opens, if among_strays { STRAY_SCALE } else { 1 });
        self.all.retain(|cursor| cursor.moved + CURSOR_OPENS * scale as u64 >= opens);
        let is_near = |cursor: &ReaderCursor| match among_strays && cursor.run < WORKER_RUN {
            true => (cursor.next..cursor.next + 2).contains(&place),
            false => cursor.next.abs_diff(place) <= CURSOR_PLACES,
        };
        let near = self.all.iter().enumerate().filter(|(_, cursor)| is_near(cursor));
        let near = near.min_by_key(|(_, cursor)| cursor.next.abs_diff(place)).map(|(at, _)| at);
        let cursor = match near {
            Some(at) => {
                let cursor = self.all.remove(at);
                ReaderCursor {
                    next: cursor.next.max(place + 1),
                    run: cursor.run.saturating_add(1),
                    moved: opens,
                    ..cursor
                }
            }
            None => ReaderCursor { id: opens, next: place + 1, run: 1, moved: opens },
        };
        self.all.drain(..(self.all.len() + 1).saturating_sub(CURSORS_MAX * scale));
        self.all.push(cursor);
        cursor.run
    }

    pub fn iter(&self) -> impl Iterator<Item = &ReaderCursor> {
        self.all.iter()
    }

    /// Removes the cursors beyond a place.
    pub fn cut(&mut self, reached: u64) {
        self.all.retain(|cursor| cursor.next <= reached);
    }
}
