//! Client limits across all workers of this agent: in total, per role and per database.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::roles::Role;
use crate::config::Config;
use crate::wire::messages::Failure;

/// Client slots, with a limit that can change at run time.
#[derive(Debug, Default)]
pub(crate) struct Slots(Arc<AtomicUsize>);

impl Slots {
    /// Takes a slot, if fewer than `max` are taken.
    pub(crate) fn take(&self, max: usize) -> Option<Slot> {
        let one_more = |taken: usize| (taken < max).then_some(taken + 1);
        let taken = self.0.fetch_update(Ordering::AcqRel, Ordering::Acquire, one_more);
        taken.is_ok().then(|| Slot(Arc::clone(&self.0)))
    }

    /// The number of occupied slots.
    pub(crate) fn taken(&self) -> usize {
        self.0.load(Ordering::Acquire)
    }
}

/// An occupied slot, which is released on drop.
#[derive(Debug)]
pub(crate) struct Slot(Arc<AtomicUsize>);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The maximum numbers of clients; `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClientLimits {
    /// `router.user_clients_max`.
    configured: Option<usize>,
    /// `ALTER ROLE … CONNECTION LIMIT`.
    role: Option<usize>,
    /// `ALTER DATABASE … CONNECTION LIMIT`.
    database: Option<usize>,
}

impl ClientLimits {
    /// The limits that apply to a role. Superusers are exempt from PostgreSQL's limits.
    fn of(config: &Config, role: Option<&Role>) -> Self {
        let limit = |limit: i32| usize::try_from(limit).ok();
        let bound = role.filter(|role| !role.is_superuser);
        Self {
            configured: (config.user_clients_max > 0).then_some(config.user_clients_max),
            role: bound.and_then(|role| limit(role.connections_max)),
            database: bound.and_then(|role| limit(role.database_connections_max)),
        }
    }
}

/// The client limit that has been reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReachedLimit {
    Configured(usize),
    Role,
    Database,
}

impl ReachedLimit {
    /// The error, with PostgreSQL's wording.
    fn failure(self, user: &str, database: &str) -> Failure {
        let message = match self {
            Self::Configured(_) | Self::Role => {
                format!("too many connections for role \"{user}\"")
            }
            Self::Database => format!("too many connections for database \"{database}\""),
        };
        let hint = match self {
            Self::Configured(max) => {
                format!("router.user_clients_max allows {max} clients per role on each agent.")
            }
            Self::Role | Self::Database => String::new(),
        };
        Failure { sqlstate: "53300", message, hint }
    }
}

/// The numbers of connected clients.
#[derive(Debug, Default)]
struct ConnectedClients {
    by_user: HashMap<String, usize>,
    by_database: HashMap<String, usize>,
}

impl ConnectedClients {
    /// Counts a client if the limits allow it.
    fn enter(
        &mut self,
        user: &str,
        database: &str,
        maxima: ClientLimits,
    ) -> Result<(), ReachedLimit> {
        let of_user = self.by_user.get(user).copied().unwrap_or(0);
        let of_database = self.by_database.get(database).copied().unwrap_or(0);
        let reached = |max: Option<usize>, count: usize| max.filter(|max| count >= *max);
        if let Some(max) = reached(maxima.configured, of_user) {
            return Err(ReachedLimit::Configured(max));
        }
        if reached(maxima.role, of_user).is_some() {
            return Err(ReachedLimit::Role);
        }
        if reached(maxima.database, of_database).is_some() {
            return Err(ReachedLimit::Database);
        }
        *self.by_user.entry(user.to_owned()).or_default() += 1;
        *self.by_database.entry(database.to_owned()).or_default() += 1;
        Ok(())
    }

    fn leave(&mut self, user: &str, database: &str) {
        for (counts, name) in [(&mut self.by_user, user), (&mut self.by_database, database)] {
            if let Some(count) = counts.get_mut(name) {
                *count -= 1;
                if *count == 0 {
                    counts.remove(name);
                }
            }
        }
    }
}

/// Counts the clients of an agent. It is used only when a session starts or ends.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientCounts(Arc<Mutex<ConnectedClients>>);

impl ClientCounts {
    /// Admits a client.
    ///
    /// # Errors
    /// The limit of its role or its database has been reached.
    pub(crate) fn enter(
        &self,
        config: &Config,
        role: Option<&Role>,
        user: &str,
        database: &str,
        permit: Slot,
    ) -> Result<ClientSlot, Failure> {
        let mut present = self.0.lock();
        present
            .enter(user, database, ClientLimits::of(config, role))
            .map_err(|full| full.failure(user, database))?;
        Ok(ClientSlot {
            counted: self.clone(),
            user: user.to_owned(),
            database: database.to_owned(),
            _permit: permit,
        })
    }
}

/// A client's slot in the limits of its agent, role and database. It is released on drop.
#[derive(Debug)]
pub(crate) struct ClientSlot {
    counted: ClientCounts,
    user: String,
    database: String,
    _permit: Slot,
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        let mut present = self.counted.0.lock();
        present.leave(&self.user, &self.database);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const USERS: [&str; 3] = ["ada", "bob", "eve"];
    const DATABASES: [&str; 2] = ["one", "two"];

    proptest! {
        /// A client is admitted exactly if it is below the limits, and no state remains when all clients have left.
        #[test]
        fn clients_are_admitted_exactly_up_to_the_role_and_database_limits(
            steps in proptest::collection::vec((0..3_usize, 0..2_usize, any::<bool>()), 0..200),
            configured in proptest::option::of(1..6_usize),
            role in proptest::option::of(0..6_usize),
            database in proptest::option::of(0..6_usize),
        ) {
            let maxima = ClientLimits { configured, role, database };
            let mut present = ConnectedClients::default();
            let mut there: Vec<(usize, usize)> = Vec::new();
            for (user, db, leaves) in steps {
                if leaves {
                    if let Some((user, db)) = there.pop() {
                        present.leave(USERS[user], DATABASES[db]);
                    }
                    continue;
                }
                let of_user = there.iter().filter(|(other, _)| *other == user).count();
                let of_database = there.iter().filter(|(_, other)| *other == db).count();
                let room = |max: Option<usize>, count| max.is_none_or(|max| count < max);
                let expected = if !room(configured, of_user) {
                    Err(ReachedLimit::Configured(of_user))
                } else if !room(role, of_user) {
                    Err(ReachedLimit::Role)
                } else if !room(database, of_database) {
                    Err(ReachedLimit::Database)
                } else {
                    Ok(())
                };
                let got = present.enter(USERS[user], DATABASES[db], maxima);
                prop_assert_eq!(got, expected);
                if got.is_ok() {
                    there.push((user, db));
                }
            }
            for (user, db) in there {
                present.leave(USERS[user], DATABASES[db]);
            }
            prop_assert!(present.by_user.is_empty() && present.by_database.is_empty());
        }
    }

    #[test]
    fn slots_are_granted_up_to_the_current_limit() {
        let slots = Slots::default();
        let taken: Vec<_> = (0..3).map_while(|_| slots.take(2)).collect();
        assert_eq!((taken.len(), slots.taken()), (2, 2));
        let more = slots.take(3);
        assert!(more.is_some());
        // Lowering the limit does not disconnect any client.
        assert!(slots.take(1).is_none());
        drop(taken);
        assert!(slots.take(1).is_none());
        drop(more);
        assert!(slots.take(1).is_some());
        assert_eq!(slots.taken(), 0);
    }
}
