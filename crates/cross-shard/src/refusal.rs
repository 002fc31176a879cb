//! The reasons why a statement cannot run on a node that lacks shards.

pub(crate) const UNSUPPORTED: &str = "0A000";

/// An error for the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The SQLSTATE error code.
    pub sqlstate: &'static str,
    /// The primary message.
    pub message: String,
    /// A hint that suggests an action to the user.
    pub hint: &'static str,
}

impl Refusal {
    /// Refuses a feature, which is named by a noun phrase.
    pub fn of(feature: &str, hint: &'static str) -> Self {
        Self {
            sqlstate: UNSUPPORTED,
            message: format!("{feature} is not supported with partially stored tables"),
            hint,
        }
    }

    /// The statement cannot be parsed.
    pub fn unreadable() -> Self {
        Self::of(
            "a statement that the router cannot analyze",
            "Use UTF8 and standard strings, and simplify or shorten the statement.",
        )
    }

    /// The statement is part of a query string that cannot be rewritten.
    pub fn not_alone() -> Self {
        Self::of("this combination of statements in one request", "Send each statement separately.")
    }

    /// An object needs a node that stores the statement's keys.
    pub fn not_local(name: &str) -> Self {
        Self {
            sqlstate: UNSUPPORTED,
            message: format!("\"{name}\" must run on a node that stores its shard"),
            hint: "Begin the transaction with SET LOCAL synapsedb.shard_key, and use only that key.",
        }
    }

    pub(crate) fn system_column(table: &str, column: &str) -> Self {
        Self {
            sqlstate: UNSUPPORTED,
            message: format!(
                "cannot use system column \"{column}\" for rows of table \"{table}\" that other nodes store"
            ),
            hint: "Use the primary key or a version column, or restrict the transaction to one value of the shard key.",
        }
    }

    /// The same error that `synapsedb.reject_unplanned()` raises.
    pub(crate) fn unplanned(table: &str) -> Self {
        Self {
            sqlstate: UNSUPPORTED,
            message: format!("cannot use partially stored table {table} indirectly"),
            hint: "Name the table in the statement, and not in a function, policy, rule or updated view.",
        }
    }

    pub(crate) fn export(name: &str) -> Self {
        Self::of(
            &format!("COPY table TO in \"{name}\" or in one of its routines"),
            "Use COPY (SELECT ...) TO, or send COPY as a statement of its own.",
        )
    }

    pub(crate) fn indirect(name: &str) -> Self {
        Self {
            sqlstate: UNSUPPORTED,
            message: format!(
                "\"{name}\" or one of its routines, triggers or policies may use a partially stored table, and \
                 would see only some of its rows"
            ),
            hint: "Query the table directly. If a routine uses only the rows of one key, call \
                   synapsedb.set_shard_local().",
        }
    }
}
