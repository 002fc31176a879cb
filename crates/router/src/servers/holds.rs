//! What operators hold back: the databases that are paused, and those that are disabled.

use std::collections::BTreeSet;

use super::workers::Order;

/// The databases that are paused and disabled, on one worker; those of one agent agree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holds {
    all: bool,
    paused: BTreeSet<String>,
    disabled: BTreeSet<String>,
}

impl Holds {
    /// Whether no transaction may begin in the database.
    pub(crate) fn holds(&self, database: &str) -> bool {
        self.all || self.paused.contains(database)
    }

    /// Whether no client may come in to the database.
    pub(crate) fn refuses(&self, database: &str) -> bool {
        self.disabled.contains(database)
    }

    /// Whether all databases are paused.
    pub(crate) fn is_paused(&self) -> bool {
        self.all
    }

    /// Whether any database is paused.
    pub(crate) fn pauses_any(&self) -> bool {
        self.all || !self.paused.is_empty()
    }

    /// The databases that are named in it.
    pub(crate) fn databases(&self) -> impl Iterator<Item = &String> {
        self.paused.union(&self.disabled)
    }

    /// Takes note of an order.
    pub(crate) fn change(&mut self, order: &Order) {
        match order {
            Order::Pause(Some(name)) | Order::Kill(Some(name)) => {
                self.paused.insert(name.clone());
            }
            Order::Pause(None) | Order::Kill(None) => self.all = true,
            Order::Resume(Some(name)) => {
                self.paused.remove(name);
            }
            Order::Resume(None) => {
                self.all = false;
                self.paused.clear();
            }
            Order::Disable(name) => {
                self.disabled.insert(name.clone());
            }
            Order::Enable(name) => {
                self.disabled.remove(name);
            }
            Order::Reload
            | Order::Writing(_)
            | Order::Working(_)
            | Order::Lasting(_)
            | Order::Reconnect(_)
            | Order::Count(_)
            | Order::KillClient(_)
            | Order::CloseIdle(_)
            | Order::CloseIdleOf(_) => {}
        }
    }
}
