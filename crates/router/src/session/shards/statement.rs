//! The analyses of a statement that depend only on its text and the catalog. Performs no I/O.

use std::cell::OnceCell;
use std::hash::{DefaultHasher, Hash, Hasher};

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_pg::sql::effects::{self, Effect, Effects};
use synapsedb_pg::sql::schema_lock;
use synapsedb_pg::sql::targets::{self, Confined, Target};
use synapsedb_pg::sql::traits::{Flags, Traits, contains};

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
    /// It starts or configures the transaction. `key` is its value for `synapsedb.shard_key`.
    Setup {
        is_serializable: bool,
        key: Option<Vec<u8>>,
    },
    /// It commits or rolls back.
    End,
    Command(Command),
}

/// The properties of any other statement.
pub(super) struct Command {
    /// The digest of its names.
    pub(super) digest: u64,
    pub(super) writes: bool,
    /// It is correct only on the primary, regardless of its effects.
    pub(super) needs_primary: bool,
    pub(super) uses_start_time: bool,
    pub(super) effects: Effects,
    pub(super) locked: Vec<Target>,
}

impl Statement {
    pub(super) fn new(text: &[u8]) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    /// Every call must pass the same catalog.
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
        if effects::is_transaction_setup(text) {
            let is_serializable = contains(text, b"serializable");
            return Self::Setup { is_serializable, key: targets::shard_key(text) };
        }
        let names = effects::names(text);
        let verb = names.first().map_or("", String::as_str);
        if matches!(verb, "commit" | "end" | "rollback" | "abort") {
            return Self::End;
        }
        let (traits, mut digest) = (Traits::of(text).flags, DefaultHasher::new());
        names.hash(&mut digest);
        let effects = catalog.objects.effects_of(text, traits);
        let is_portable = match verb {
            "call" => true,
            "do" => is_portable_block(text, &effects),
            _ => PORTABLE.contains(&verb) && !traits.has(Flags::MAY_HOLD.with(Flags::CREATES)),
        };
        Self::Command(Command {
            digest: digest.finish(),
            writes: traits.has(Flags::WRITES),
            needs_primary: !is_portable || row_versions::need_primary(catalog, &names),
            uses_start_time: verb == "do"
                || names.iter().any(|name| START_TIME.contains(&name.as_str())),
            effects,
            locked: targets::locked(text),
        })
    }
}

/// Whether a DO block has no DDL, session state or row versions. The caller examines its other effects.
fn is_portable_block(text: &[u8], effects: &Effects) -> bool {
    !effects.has(&[Effect::Holds, Effect::HoldsUnlisted, Effect::Commits])
        && !contains(text, b"xmin")
        && !contains(text, b"ctid")
        && schema_lock::early_lock(text).is_none()
}
