//! Decides how many additional databases can exist and be active within the limits of a server.

/// The requester that needs a database to be active.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// A client that has not written yet, and can be refused.
    Client,
    /// The agent, which has transactions to replicate.
    Agent,
}

/// A parameter of the server that limits the additional databases.
#[derive(Clone, Debug)]
pub struct Limit {
    /// The name of the parameter.
    pub name: String,
    /// The parameter's value.
    pub value: usize,
    /// The amount in use. Unless the limit is permanent, this excludes what is budgeted for the active databases.
    pub used: usize,
    /// The budget of one database.
    pub needed: usize,
    /// Whether a suspended database also counts against the limit.
    pub is_permanent: bool,
}

impl Limit {
    /// Why this many more databases cannot be created.
    pub fn prevents_creating(&self, databases: usize) -> Option<String> {
        let is_exceeded = self.is_permanent && self.used + databases * self.needed > self.value;
        is_exceeded.then(|| self.shortage(self.used))
    }

    /// Why no database can become active in addition to `active` ones. Clients can activate databases up to half of
    /// the limit, and the agent up to three quarters. The last 4% always remain for the main database.
    pub fn prevents_resuming(&self, active: usize, demand: Demand) -> Option<String> {
        let Self { name, value, needed, .. } = self;
        let share = match demand {
            Demand::Client => value / 2,
            Demand::Agent => value * 3 / 4,
        };
        let (active_max, used) = ((share / needed).max(1), self.used + active * needed);
        if self.is_permanent {
            None
        } else if active >= active_max {
            Some(format!("{name} is {value}, which allows {active_max} active databases: raise it"))
        } else {
            (used + needed + value.div_ceil(25) > *value).then(|| self.shortage(used))
        }
    }

    fn shortage(&self, used: usize) -> String {
        let Self { name, value, needed, .. } = self;
        format!(
            "{name} is {value}, {used} are in use, and another database needs {needed}: raise it"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn active_databases_leave_room_for_clients_and_the_main_database() {
        let active_max = |used, demand| {
            let limit =
                Limit { name: String::new(), value: 400, used, needed: 8, is_permanent: false };
            (0..400).find(|active| limit.prevents_resuming(*active, demand).is_some())
        };
        assert_eq!(active_max(20, Demand::Client), Some(25));
        assert_eq!(active_max(20, Demand::Agent), Some(37));
        assert_eq!(active_max(375, Demand::Agent), Some(1));
        assert_eq!(active_max(400, Demand::Agent), Some(0));
    }
}
