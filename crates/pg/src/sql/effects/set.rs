//! The effects that SQL can have, and those of the built-in functions.

use std::mem::discriminant;
use std::sync::Arc;

use crate::sql::keyword::{self, Function};
use crate::sql::lexer::is_any;
use crate::sql::traits::Flags;

/// The maximum number of items of one kind. It keeps the propagation linear in the size of the schema.
const ITEMS_MAX: usize = 64;

/// Something that SQL may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Runs code that cannot be analyzed.
    Unknown,
    /// Calls a volatile function, or locks rows.
    Volatile,
    /// Writes to the database.
    Writes,
    /// Ends transactions, or calls a procedure from a routine.
    Commits,
    /// Changes a session parameter that the server lists.
    Sets,
    /// Changes a session parameter with a computed name. The server cannot list custom parameters.
    SetsComputed,
    /// Changes `synapsedb.commit_scope`, for the session or the transaction.
    SetsScope,
    /// Changes a parameter whose computed name may be `synapsedb.commit_scope`.
    MaySetScope,
    /// Creates session state other than parameters.
    Holds,
    /// Releases session state other than parameters.
    Releases,
    /// Creates session state that the server cannot list, such as a random seed or a `dblink` connection.
    HoldsUnlisted,
    /// Runs a command of which even the first word is computed, for example from an argument.
    ComputesCommand,
    /// Runs compiled or interpreted code, which can keep state that SQL cannot reset.
    RunsForeignCode,
    /// Declares a variable of a type that depends on the session. A backend resolves the name only once.
    CachesTypes,
    /// Has a literal such as `'now'`, whose value a backend keeps in its plans.
    CachesTime,
    /// Changes a parameter for the transaction, which affects the plans that are cached meanwhile.
    SetsLocally,
    /// Changes a parameter for the transaction that may affect how its later statements are parsed.
    SetsParsing,
    /// Changes a parameter that affects how literals are read, such as the time zone.
    SetsLiterals,
    /// Creates a temporary relation, which can hide a permanent one.
    CreatesTemporary,
    /// Sets `client_min_messages` to `error`, or a parameter whose computed name may be that.
    SuppressesWarnings,
    /// Makes commits wait until other members have stored them.
    AwaitsFlush,
    /// Makes commits wait until other members have applied them.
    AwaitsApply,
    /// Uses data that no replica has: an unlogged table, or a sequence, system column or system catalog in stored code.
    Unreplicated,
    /// Acquires an advisory lock.
    AdvisoryLock,
    /// Uses state that is local to one server, such as a lock or an unlogged table.
    NodeLocal,
    /// Locks rows or tables that are known only at run time.
    LocksAny,
    /// Advances a sequence.
    Draws,
    /// Advances a sequence that is known only at run time.
    DrawsAny,
    /// Calls `setval` for a sequence that is known only at run time.
    SetsAnySequence,
    /// Calls `setval` for any sequence, known or not, or advances a sequence that has few values.
    SetsSequence,
    /// Changes a role, a database, a tablespace or another object for which no event trigger fires.
    ChangesGlobals,
    /// May have `SetsSequence` or `ChangesGlobals` through a prepared statement or a table with a computed name.
    MayHideChanges,
    /// Creates or replaces a procedure, which no catalog contains yet.
    DefinesProcedure,
    /// Creates a table that is not temporary.
    CreatesTable,
    /// Creates, changes or removes a large object.
    WritesLargeObject,
    /// Creates a cursor or a trigger whose code can run during the commit, or writes to a foreign table.
    DefersCode,
    /// Calls `currval` or `lastval`.
    ReadsSequence,
    /// Sends notifications, or lists or removes the session's channels.
    UsesChannels,
    /// Calls `current_query`.
    ReadsQuery,
    /// Calls `pg_backend_pid`.
    ReadsProcessId,
    /// Changes a parameter with a computed name, at least for the transaction. A custom one exists from then on.
    ComputesName,
}

/// The effects after which a backend can differ from a new one in ways that the server cannot list.
const HIDDEN_STATE: &[Effect] = &[
    Effect::Unknown,
    Effect::RunsForeignCode,
    Effect::HoldsUnlisted,
    Effect::SetsComputed,
    Effect::ComputesName,
    Effect::ReadsProcessId,
];

/// An effect on a specific object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Item {
    /// Changes this custom parameter for the session.
    Setting(Arc<str>),
    /// Changes this custom parameter for the transaction, or for the duration of a call.
    LocalSetting(Arc<str>),
    /// Advances the sequence with this OID.
    Sequence(u32),
    /// Locks rows of this table.
    RowLock(Arc<str>),
    /// Can lock rows of this table (of any table if the name is empty) in an upsert that does not change them.
    ConflictLock(Arc<str>),
    /// Locks this table against writers.
    TableLock(Arc<str>),
    /// Locks this table in a mode that permits other writers.
    WriterLock(Arc<str>),
    /// Appears to call or insert into an object that the catalog lacks.
    Missing(Arc<str>),
}

/// Everything that some SQL may do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Effects {
    bits: u64,
    /// Sorted.
    items: Vec<Item>,
}

impl Item {
    /// The effect that covers all items of this kind.
    pub(super) fn generalization(&self) -> Effect {
        match self {
            Self::Setting(_) => Effect::SetsComputed,
            Self::LocalSetting(_) => Effect::SetsLocally,
            Self::Sequence(_) => Effect::DrawsAny,
            Self::RowLock(_) | Self::ConflictLock(_) | Self::TableLock(_) => Effect::LocksAny,
            Self::WriterLock(_) => Effect::NodeLocal,
            Self::Missing(_) => Effect::Draws,
        }
    }
}

impl Effects {
    /// The set of these effects.
    pub fn of(effects: &[Effect]) -> Self {
        Self { bits: bits(effects), items: Vec::new() }
    }

    /// The effects of a statement that cannot be analyzed.
    pub fn unknown() -> Self {
        Self::of(&[Effect::Unknown, Effect::Volatile])
    }

    /// The effects of a fast-path call of the function with this OID.
    pub fn of_function_call(oid: u32) -> Self {
        match oid {
            2880..=2883 | 2886..=2889 | 3089..=3096 => Self::of_built_in("pg_advisory_lock"),
            715 | 764 | 767 | 955 | 957 | 964 | 1004 | 3172 | 3457 | 3460 => {
                Self::of(&[Effect::WritesLargeObject])
            }
            1576 | 1765 => Self::of(&[Effect::SetsSequence]),
            1599 => Self::of_built_in("setseed"),
            2078 => Self::of_built_in("set_config"),
            ..16384 => Self::default(),
            _ => Self::of(&[Effect::Unknown]),
        }
    }

    /// The effects of the settings in SQL, including its strings, on the wait of a commit. A computed value counts as
    /// the worst one.
    pub fn of_commit_settings(text: &[u8]) -> Self {
        let words = text.split(|byte| !byte.is_ascii_alphanumeric() && *byte != b'_');
        let (mut effects, mut verb, mut name) = (Self::default(), &b""[..], &b""[..]);
        for value in words.filter(|word| !word.is_empty() && !is_any(word, &["to"])) {
            let sets = |parameter| {
                is_any(name, &[parameter])
                    && is_any(verb, &["set", "local", "session", "set_config"])
            };
            if sets("client_min_messages") {
                let shows_warnings = is_any(value, &["warning", "notice", "info", "log"])
                    || is_any(value, &["debug", "debug1", "debug2", "debug3", "debug4", "debug5"]);
                effects.insert_if(!shows_warnings, Effect::SuppressesWarnings);
            } else if (sets("synchronous_commit") || is_any(name, &["set_durability"]))
                && !is_any(value, &["local", "off", "false", "no", "0"])
            {
                let is_flush = is_any(value, &["on", "true", "remote_write", "quorum"]);
                effects.insert(&[if is_flush { Effect::AwaitsFlush } else { Effect::AwaitsApply }]);
            }
            (verb, name) = (name, value);
        }
        effects
    }

    /// Whether the set contains one of these effects.
    #[inline]
    pub fn has(&self, any: &[Effect]) -> bool {
        self.bits != 0 && self.bits & bits(any) != 0
    }

    /// Whether the set contains nothing but [`Effect::Volatile`].
    pub fn is_trivial(&self) -> bool {
        self.bits & !(1 << Effect::Volatile as u32) == 0 && self.items.is_empty()
    }

    /// Whether all effects are known to leave no session state other than sequence values and plans.
    pub fn is_stateless(&self) -> bool {
        use Effect as E;
        let stateless = bits(&[
            E::Volatile,
            E::Writes,
            E::Unreplicated,
            E::AdvisoryLock,
            E::NodeLocal,
            E::LocksAny,
            E::Draws,
            E::DrawsAny,
            E::SetsAnySequence,
            E::SetsSequence,
            E::ChangesGlobals,
            E::MayHideChanges,
            E::DefinesProcedure,
            E::CreatesTable,
            E::WritesLargeObject,
            E::DefersCode,
            E::ReadsSequence,
            E::UsesChannels,
            E::ReadsQuery,
            E::ReadsProcessId,
        ]);
        self.bits & !stateless == 0
            && self.items.iter().all(|item| match item {
                Item::Sequence(_)
                | Item::RowLock(_)
                | Item::ConflictLock(_)
                | Item::TableLock(_)
                | Item::WriterLock(_)
                | Item::Missing(_) => true,
                Item::Setting(_) | Item::LocalSetting(_) => false,
            })
    }

    /// Whether a session may depend on state of its backend that the server cannot list.
    pub fn hides_state(&self) -> bool {
        self.has(HIDDEN_STATE)
    }

    /// The effects that can leave state in a session.
    pub(super) fn on_session(&self) -> Self {
        let mask = bits(HIDDEN_STATE) | bits(&[Effect::Sets, Effect::SetsScope, Effect::Holds]);
        let is_setting = |item: &&Item| matches!(item, Item::Setting(_) | Item::LocalSetting(_));
        let items = self.items.iter().filter(is_setting).cloned().collect();
        Self { bits: self.bits & mask, items }
    }

    /// The effects on specific objects.
    pub fn items(&self) -> &[Item] {
        &self.items
    }

    /// Adds another set. Returns whether this set has grown.
    pub fn add(&mut self, other: &Self) -> bool {
        let before = (self.bits, self.items.len());
        self.bits |= other.bits;
        other.items.iter().for_each(|item| self.insert_item(item.clone()));
        before != (self.bits, self.items.len())
    }

    pub(super) fn insert(&mut self, effects: &[Effect]) {
        self.bits |= bits(effects);
    }

    pub(super) fn insert_if(&mut self, condition: bool, effect: Effect) {
        self.bits |= u64::from(condition) << effect as u32;
    }

    pub(super) fn insert_item(&mut self, item: Item) {
        let Err(at) = self.items.binary_search(&item) else { return };
        let same_kind = self.items.iter().filter(|it| discriminant(*it) == discriminant(&item));
        match same_kind.count() < ITEMS_MAX {
            true => self.items.insert(at, item),
            false => self.insert(&[item.generalization()]),
        }
    }

    pub(super) fn remove(&mut self, effects: &[Effect]) {
        self.bits &= !bits(effects);
    }

    /// Replaces these effects with unknown ones.
    pub(super) fn weaken(&mut self, effects: &[Effect]) {
        if self.has(effects) {
            self.bits = self.bits & !bits(effects) | Self::unknown().bits;
        }
    }

    /// The set without the effects on specific objects.
    pub fn without_items(&self) -> Self {
        Self { bits: self.bits, items: Vec::new() }
    }

    /// The effects of a built-in function whose arguments are unknown.
    pub(super) fn of_built_in(name: &str) -> Self {
        use Effect as E;
        let starts = |any: &[&str]| any.iter().any(|prefix| name.starts_with(prefix));
        let mut effects = Self::of(match name {
            "set_config" => &[E::Sets, E::SetsComputed, E::MaySetScope, E::SuppressesWarnings],
            "set_durability" => &[E::Sets],
            "setseed"
            | "dblink_connect"
            | "dblink_connect_u"
            | "pg_backup_start"
            | "pg_replication_origin_session_setup" => &[E::Holds, E::HoldsUnlisted],
            "nextval" => &[E::Draws],
            "setval" => &[E::Draws, E::NodeLocal, E::SetsSequence],
            "currval" | "lastval" => &[E::ReadsSequence],
            "pg_notify" | "pg_listening_channels" => &[E::UsesChannels],
            "current_query" => &[E::ReadsQuery],
            "pg_backend_pid" => &[E::ReadsProcessId],
            "lo_creat" | "lo_create" | "lo_from_bytea" | "lo_import" | "lo_put" | "lo_truncate"
            | "lo_truncate64" | "lo_unlink" | "lowrite" => &[E::NodeLocal, E::WritesLargeObject],
            _ if starts(&["pgv_"]) => &[E::Unknown, E::RunsForeignCode],
            _ if starts(&["query_to_xml", "ts_stat"]) => &[E::Unknown, E::LocksAny],
            _ if starts(&["pg_advisory_unlock", "lo_", "loread"]) => &[E::NodeLocal],
            _ if starts(&["pg_advisory_", "pg_try_advisory_"]) => &[E::AdvisoryLock, E::NodeLocal],
            _ => &[],
        });
        if let Some(Function::Flags(flags)) = keyword::function(name.as_bytes()) {
            effects.insert_if(flags.has(Flags::WRITES), E::Writes);
            effects.insert_if(flags.has(Flags::MAY_HOLD), E::Holds);
            effects.insert_if(flags.has(Flags::MAY_RELEASE), E::Releases);
        }
        effects
    }
}

#[inline]
fn bits(effects: &[Effect]) -> u64 {
    effects.iter().fold(0, |bits, effect| bits | 1 << *effect as u32)
}
