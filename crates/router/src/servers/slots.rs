//! Counts the connections of a pool. Each holds a slot, so the counts stay correct wherever a connection is dropped.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

/// The slots of one pool.
#[derive(Default)]
pub(super) struct Slots {
    /// Every slot holds a clone.
    open: Rc<()>,
    /// Every slot that does not count toward the pool's size holds a clone.
    exempt: Rc<()>,
    all: RefCell<Vec<Weak<Slot>>>,
}

/// A connection's place in its pool.
pub(crate) struct Slot {
    _open: Rc<()>,
    exemption: RefCell<Option<Rc<()>>>,
    /// The backend's process ID, and when the connection was last in the pool.
    returned: Cell<Option<(u32, Instant)>>,
}

impl Slots {
    pub(super) fn add(&self) -> Rc<Slot> {
        let (exemption, returned) = Default::default();
        let slot = Rc::new(Slot { _open: Rc::clone(&self.open), exemption, returned });
        let mut all = self.all.borrow_mut();
        all.retain(|slot| slot.strong_count() > 0);
        all.push(Rc::downgrade(&slot));
        slot
    }

    /// The number of connections, including those that are being opened.
    pub(super) fn open(&self) -> usize {
        Rc::strong_count(&self.open) - 1
    }

    /// The number of connections that count toward the pool's size.
    pub(super) fn shared(&self) -> usize {
        Rc::strong_count(&self.open) - Rc::strong_count(&self.exempt)
    }

    /// Stops counting a connection toward the size until it returns.
    pub(super) fn exempt(&self, slot: &Slot) {
        slot.exemption.replace(Some(Rc::clone(&self.exempt)));
    }

    /// The shared connections that have not returned for this long, with their process IDs.
    pub(super) fn held_for(&self, duration: Duration) -> Vec<(u32, Rc<Slot>)> {
        let held = |slot: Rc<Slot>| {
            let (pid, since) = slot.returned.get()?;
            let is_held = slot.exemption.borrow().is_none() && since.elapsed() >= duration;
            is_held.then_some((pid, slot))
        };
        self.all.borrow().iter().filter_map(Weak::upgrade).filter_map(held).collect()
    }
}

impl Slot {
    pub(super) fn note_return(&self, pid: u32, now: Instant) {
        self.exemption.take();
        self.returned.set(Some((pid, now)));
    }
}
