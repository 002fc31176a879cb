//! The identifier of a global transaction, its order by age, and its text form for `PREPARE TRANSACTION`.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::outcome::Id;
use crate::time::Timestamp;

/// Distinguishes these GIDs from those of users. The number is the version of the format.
const PREFIX: &str = "synapsedb1:";

/// The longest name of a database: PostgreSQL's `NAMEDATALEN` without the terminator.
const DATABASE_BYTES_MAX: usize = 63;

/// The identifier of a global transaction. An older transaction sorts first.
///
/// A router on any node can create a GID without contacting the origin and without a durable counter. Uniqueness does
/// not depend on the clock: a wrong clock changes only which conflicting transaction wins, or causes an abort.
///
/// The text form is `synapsedb1:<time>:<origin>:<id>:<database>`, and is shorter than PostgreSQL's limit of 200 bytes.
/// The text must be quoted in SQL, because the database name can contain any character.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Gid {
    time: Timestamp,
    origin: NodeId,
    id: Id,
    database: Arc<str>,
}

/// A string that is not the text form of a [`Gid`], such as the GID of a user's own prepared transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid global transaction identifier \"{0}\"")]
pub struct InvalidGid(pub String);

impl Gid {
    /// Identifies the transaction that the router knows as `id`, and whose client requested the commit at `time`.
    /// Returns `None` if the database name is empty or longer than PostgreSQL allows.
    pub fn new(time: Timestamp, origin: NodeId, id: Id, database: &str) -> Option<Self> {
        let is_valid = (1..=DATABASE_BYTES_MAX).contains(&database.len());
        is_valid.then(|| Self { time, origin, id, database: database.into() })
    }

    /// The global transaction that is prepared under the name `text` in the replicated database of node `here`, or
    /// `None` for a user's own prepared transaction. Any role can use a name of this form, but only the agent prepares
    /// the transactions of other nodes.
    pub fn of_prepared(text: &str, here: NodeId, is_owned_by_agent: bool) -> Option<Self> {
        Self::parse(text).filter(|gid| is_owned_by_agent || gid.origin == here)
    }

    /// When the client requested the commit, on the router's clock.
    pub fn time(&self) -> Timestamp {
        self.time
    }

    /// The node on which the transaction ran.
    pub fn origin(&self) -> NodeId {
        self.origin
    }

    /// The router's identifier of the transaction.
    pub fn id(&self) -> Id {
        self.id
    }

    /// The database in which the transaction ran.
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Whether this transaction has priority over `rival`. Of two different transactions, exactly one is older.
    pub fn is_older_than(&self, rival: &Self) -> bool {
        self < rival
    }

    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.strip_prefix(PREFIX)?.splitn(4, ':');
        let time = Timestamp(fields.next()?.parse().ok()?);
        let origin = fields.next()?.parse().ok()?;
        let id = fields.next()?.parse().ok()?;
        // PostgreSQL compares GIDs as strings, so another spelling of the same numbers is another transaction.
        Self::new(time, origin, id, fields.next()?).filter(|gid| gid.to_string() == text)
    }
}

impl fmt::Display for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}:{}:{}:{}", self.time.0, self.origin, self.id, self.database)
    }
}

impl FromStr for Gid {
    type Err = InvalidGid;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text).ok_or_else(|| InvalidGid(text.to_owned()))
    }
}

impl TryFrom<String> for Gid {
    type Error = InvalidGid;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<Gid> for String {
    fn from(gid: Gid) -> Self {
        gid.to_string()
    }
}
