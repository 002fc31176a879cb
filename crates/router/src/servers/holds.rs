//! The databases that operators have paused or disabled.

use std::collections::BTreeSet;

use super::workers::AdminCommand;

/// One worker's copy of the paused and disabled databases. All workers of an agent have identical copies.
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

    /// Whether the database refuses new clients.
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

    /// The databases that have an entry.
    pub(crate) fn databases(&self) -> impl Iterator<Item = &String> {
        self.paused.union(&self.disabled)
    }

    /// Applies an admin command.
    pub(crate) fn change(&mut self, order: &AdminCommand) {
        match order {
            AdminCommand::Pause(Some(name)) | AdminCommand::Kill(Some(name)) => {
                self.paused.insert(name.clone());
            }
            AdminCommand::Pause(None) | AdminCommand::Kill(None) => self.all = true,
            AdminCommand::Resume(Some(name)) => {
                self.paused.remove(name);
            }
            AdminCommand::Resume(None) => {
                self.all = false;
                self.paused.clear();
            }
            AdminCommand::Disable(name) => {
                self.disabled.insert(name.clone());
            }
            AdminCommand::Enable(name) => {
                self.disabled.remove(name);
            }
            AdminCommand::Reload
            | AdminCommand::Writing(_)
            | AdminCommand::Working(_)
            | AdminCommand::Lasting(_)
            | AdminCommand::ShardUsers(_)
            | AdminCommand::Reconnect(_)
            | AdminCommand::Count(_)
            | AdminCommand::KillClient(_)
            | AdminCommand::CloseIdle(_)
            | AdminCommand::CloseIdleOf(_) => {}
        }
    }
}
