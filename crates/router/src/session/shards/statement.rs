//! The analyses of a statement that depend only on its text and the catalog. Performs no I/O.

use std::cell::OnceCell;
use std::hash::{DefaultHasher, Hash, Hasher};

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_pg::sql::effects::{self, Effect, Effects, Item};
use synapsedb_pg::sql::schema_lock;
use synapsedb_pg::sql::targets::{self, ConditionalUpsert, Confined, Target};
use synapsedb_pg::sql::traits::{Flags, Traits, contains};

use super::row_locks::{FOR_NO_KEY_UPDATE, FOR_UPDATE, WaitPolicy};
use super::row_versions;

/// The statements that can run on any owner, apart from CALL, DO and those that only set up a transaction.
const PORTABLE: [&str; 17] = [
    "select",
    "insert",
    "update",
    "delete",
    "merge",
    "with",
    "values",
    "table",
    "copy",
    "explain",
    "declare",
    "fetch",
    "move",
    "close",
    "notify",
    "deallocate",
    "truncate",
];

/// The functions that return the start of the transaction, which a move would change.
const START_TIME: [&str; 7] = [
    "now",
    "transaction_timestamp",
    "current_timestamp",
    "current_date",
    "current_time",
    "localtimestamp",
    "localtime",
];

/// One statement of a query string. Each analysis runs on first use, because the text may never be repeated.
#[derive(Default)]
pub(super) struct Statement {
    pub(super) text: Box<[u8]>,
    kind: OnceCell<Kind>,
    confined: OnceCell<Option<Confined>>,
    written: OnceCell<Option<Target>>,
}

/// The role of a statement in its transaction.
pub(super) enum Kind {
    /// The statement starts or configures the transaction. `key` is its value for `synapsedb.shard_key`.
    Setup {
        is_serializable: bool,
        key: Option<Vec<u8>>,
        /// Whether the transaction is certain to keep its first snapshot; `None` if the statement
        /// leaves this unchanged.
        keeps_snapshot: Option<bool>,
        is_savepoint: bool,
        is_reset: bool,
        sets_constraints: bool,
    },
    /// The statement commits or rolls back, the latter possibly to a savepoint.
    End {
        is_partial: bool,
    },
    Command(Command),
}

/// The properties of any other statement.
pub(super) struct Command {
    /// The digest of its names.
    pub(super) digest: u64,
    pub(super) writes: bool,
    /// The statement is correct only on the primary, regardless of its effects.
    pub(super) needs_primary: bool,
    pub(super) uses_start_time: bool,
    pub(super) effects: Effects,
    pub(super) locked: Vec<Target>,
    pub(super) policy: WaitPolicy,
    /// The statement can run further statements other than those of triggers.
    pub(super) runs_code: bool,
    pub(super) is_declare: bool,
    pub(super) is_fetch: bool,
    /// The lock that it usually takes on the rows that it changes.
    pub(super) write_mode: Option<u8>,
    pub(super) upserts: Vec<ConditionalUpsert>,
}

impl Statement {
    pub(super) fn new(text: &[u8]) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    /// The statement's role in its transaction. The result is cached, so every call must pass the same catalog.
    pub(super) fn kind(&self, catalog: &Catalog) -> &Kind {
        self.kind.get_or_init(|| Kind::of(catalog, &self.text))
    }

    pub(super) fn confined(&self) -> Option<&Confined> {
        self.confined.get_or_init(|| targets::confined(&self.text)).as_ref()
    }

    pub(super) fn written(&self) -> Option<&Target> {
        self.written.get_or_init(|| targets::written(&self.text)).as_ref()
    }
}

impl Kind {
    fn of(catalog: &Catalog, text: &[u8]) -> Self {
        let names = effects::names(text);
        let verb = names.first().map_or("", String::as_str);
        let has = |word: &str| names.iter().any(|name| name == word);
        if effects::is_transaction_setup(text) {
            return Self::Setup {
                is_serializable: contains(text, b"serializable"),
                key: targets::shard_key(text),
                keeps_snapshot: keeps_snapshot(&names),
                is_savepoint: verb == "savepoint",
                is_reset: verb == "reset",
                sets_constraints: verb == "set" && has("constraints"),
            };
        } else if matches!(verb, "commit" | "end" | "rollback" | "abort") {
            return Self::End { is_partial: has("to") };
        }
        let (traits, mut digest) = (Traits::of(text).flags, DefaultHasher::new());
        names.hash(&mut digest);
        let effects = catalog.objects.effects_of(text, traits);
        let is_portable = match verb {
            "call" => true,
            "do" => is_portable_block(text, &effects),
            _ => PORTABLE.contains(&verb) && !traits.has(Flags::MAY_HOLD.with(Flags::CREATES)),
        };
        let locked = targets::locked(text);
        let policy = match names.windows(2).any(|pair| pair == ["skip", "locked"]) {
            _ if locked.is_empty() => WaitPolicy::Wait,
            true => WaitPolicy::SkipLocked,
            false if has("nowait") => WaitPolicy::NoWait,
            false => WaitPolicy::Wait,
        };
        Self::Command(Command {
            policy,
            runs_code: matches!(verb, "call" | "do" | "execute")
                || effects.has(&[Effect::Unknown, Effect::LocksAny])
                || effects.has(&[Effect::Writes]) && !traits.has(Flags::WRITES)
                || effects.items().iter().any(|item| matches!(item, Item::RowLock(_)))
                || names.iter().any(|name| catalog.routines.contains(name)),
            is_declare: verb == "declare",
            is_fetch: matches!(verb, "fetch" | "move"),
            write_mode: match verb {
                "update" => Some(FOR_NO_KEY_UPDATE),
                "delete" => Some(FOR_UPDATE),
                _ => None,
            },
            upserts: if has("conflict") { targets::conditional_upserts(text) } else { Vec::new() },
            digest: digest.finish(),
            writes: traits.has(Flags::WRITES),
            needs_primary: !is_portable || row_versions::need_primary(catalog, &names),
            uses_start_time: verb == "do"
                || names.iter().any(|name| START_TIME.contains(&name.as_str())),
            effects,
            locked,
        })
    }
}

/// See [`Kind::Setup`].
fn keeps_snapshot(names: &[String]) -> Option<bool> {
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let last_level = names.windows(2).rfind(|pair| pair[0] == "level").map(|pair| pair[1]);
    match names[..] {
        ["begin" | "start", ..]
        | ["set", "transaction", ..]
        | ["set", "local", "transaction", ..] => last_level.map(|level| level != "read"),
        _ => (last_level.is_some() || names.iter().any(|name| name.ends_with("_isolation")))
            .then_some(false),
    }
}

/// Whether a DO block has no DDL, session state or row versions. The caller examines its other effects.
fn is_portable_block(text: &[u8], effects: &Effects) -> bool {
    !effects.has(&[Effect::Holds, Effect::HoldsUnlisted, Effect::Commits])
        && !contains(text, b"xmin")
        && !contains(text, b"ctid")
        && schema_lock::early_lock(text).is_none()
}
