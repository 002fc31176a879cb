//! The transactions of the workload.

use rand::Rng;

const ACCOUNTS: u64 = 10;
const COUNTERS: u64 = 3;
const PARENTS: u64 = 2_000;
/// This many consecutive transactions use the same name and the same two parents, so that concurrent ones collide.
const GENERATION: u64 = 24;

/// One transaction.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    /// Moves an amount between two different accounts.
    Transfer {
        /// The debited account.
        from: u64,
        /// The credited account.
        to: u64,
    },
    /// Increments a counter.
    Increment(u64),
    /// Inserts a unique name.
    Claim(u64),
    /// Inserts a row that prevents the deletion of this parent.
    InsertChild(u64),
    /// Inserts a row that is deleted together with this parent.
    InsertDependent(u64),
    /// Deletes a parent if it exists.
    DeleteParent(u64),
}

impl Operation {
    /// A random operation for the transaction `id`.
    pub(super) fn random(id: u64, rng: &mut impl Rng) -> Self {
        let generation = id / GENERATION;
        let parent = generation * 2 % PARENTS;
        match rng.random_range(0..7) {
            0 | 1 => {
                let from = rng.random_range(0..ACCOUNTS);
                Self::Transfer { from, to: (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS }
            }
            2 => Self::Increment(rng.random_range(0..COUNTERS)),
            3 => Self::Claim(generation),
            4 => Self::InsertChild(parent),
            5 => Self::InsertDependent(parent + 1),
            _ => Self::DeleteParent(parent + rng.random_range(0..2)),
        }
    }

    /// The statements of the transaction `id`.
    pub(super) fn sql(self, id: u64) -> String {
        let insert = |table: &str, kind: &str, subject: u64| {
            format!(
                "insert into {table} values ({id}, {subject});
                 insert into journal values ({id}, '{kind}', {subject})"
            )
        };
        match self {
            // The amount is the ID, so that lost updates are unlikely to cancel each other out.
            Self::Transfer { from, to } => {
                let change = |account: u64| {
                    let sign = if account == from { '-' } else { '+' };
                    format!("update accounts set balance = balance {sign} {id} where id = {account}")
                };
                let (first, second) = (change(from.min(to)), change(from.max(to)));
                format!("{first}; {second}; insert into journal values ({id}, 'transfer', {from}, {to}, {id})")
            }
            Self::Increment(counter) => format!(
                "with changed as (update counters set value = value + 1 where id = {counter} returning value)
                 insert into journal select {id}, 'increment', {counter}, null, value from changed"
            ),
            Self::Claim(name) => insert("names", "claim", name),
            Self::InsertChild(parent) => insert("children", "child", parent),
            Self::InsertDependent(parent) => insert("dependents", "dependent", parent),
            Self::DeleteParent(parent) => format!(
                "with deleted as (delete from parents where id = {parent} returning id)
                 insert into journal select {id}, 'delete', {parent}, null, count(*) from deleted"
            ),
        }
    }
}

/// Substitutes the table sizes into the text of a `.sql` file.
pub(super) fn with_sizes(sql: &str) -> String {
    sql.replace("$accounts", &ACCOUNTS.to_string())
        .replace("$counters", &COUNTERS.to_string())
        .replace("$parents", &PARENTS.to_string())
}
