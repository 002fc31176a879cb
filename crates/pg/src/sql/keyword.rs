//! Fast lookup of the keywords and function names that classify statements.

use super::traits::Flags;

/// A keyword that affects classification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyword {
    Abort,
    Alter,
    Analyze,
    And,
    Begin,
    Call,
    Chain,
    Close,
    Commit,
    Constraints,
    Copy,
    Create,
    Database,
    Deallocate,
    Declare,
    Delete,
    Discard,
    Do,
    Drop,
    End,
    Execute,
    Explain,
    Fetch,
    For,
    From,
    Global,
    Hold,
    Insert,
    Into,
    Key,
    Listen,
    Load,
    Local,
    Merge,
    Move,
    Notify,
    Prepare,
    Prepared,
    Program,
    Release,
    Replace,
    Reset,
    Role,
    Rollback,
    Savepoint,
    Select,
    Set,
    Share,
    Show,
    Start,
    System,
    Table,
    /// TEMP or TEMPORARY.
    Temporary,
    To,
    Transaction,
    True,
    Unlisten,
    Update,
    User,
    Values,
    With,
    /// One of [`DEFINITIONS`].
    Definition,
    /// One of [`READING`].
    Reading,
    /// Any other verb.
    Other,
}

impl Keyword {
    /// Whether a following parenthesis is either not a call or a read-only call.
    pub(super) fn is_before_parenthesis(self) -> bool {
        use Keyword as K;
        matches!(
            self,
            K::Reading
                | K::Analyze
                | K::And
                | K::Copy
                | K::Do
                | K::End
                | K::Explain
                | K::For
                | K::From
                | K::Into
                | K::Replace
                | K::Select
                | K::Set
                | K::Table
                | K::To
                | K::True
                | K::User
                | K::Values
                | K::With
        )
    }
}

#[rustfmt::skip]
const KEYWORDS: [(&str, Keyword); 64] = [
    ("abort", Keyword::Abort), ("alter", Keyword::Alter), ("analyze", Keyword::Analyze),
    ("analyse", Keyword::Analyze), ("and", Keyword::And), ("begin", Keyword::Begin), ("call", Keyword::Call),
    ("chain", Keyword::Chain), ("close", Keyword::Close), ("commit", Keyword::Commit),
    ("constraints", Keyword::Constraints), ("copy", Keyword::Copy), ("create", Keyword::Create),
    ("database", Keyword::Database), ("deallocate", Keyword::Deallocate), ("declare", Keyword::Declare),
    ("delete", Keyword::Delete), ("discard", Keyword::Discard), ("do", Keyword::Do), ("drop", Keyword::Drop),
    ("end", Keyword::End), ("execute", Keyword::Execute), ("explain", Keyword::Explain), ("fetch", Keyword::Fetch),
    ("for", Keyword::For), ("from", Keyword::From), ("global", Keyword::Global), ("hold", Keyword::Hold),
    ("insert", Keyword::Insert), ("into", Keyword::Into), ("key", Keyword::Key), ("listen", Keyword::Listen),
    ("load", Keyword::Load), ("local", Keyword::Local), ("merge", Keyword::Merge), ("move", Keyword::Move),
    ("prepare", Keyword::Prepare), ("prepared", Keyword::Prepared), ("program", Keyword::Program),
    ("release", Keyword::Release), ("replace", Keyword::Replace), ("reset", Keyword::Reset), ("role", Keyword::Role),
    ("rollback", Keyword::Rollback), ("savepoint", Keyword::Savepoint), ("select", Keyword::Select),
    ("set", Keyword::Set), ("share", Keyword::Share), ("show", Keyword::Show), ("start", Keyword::Start),
    ("system", Keyword::System), ("table", Keyword::Table), ("temp", Keyword::Temporary),
    ("temporary", Keyword::Temporary), ("to", Keyword::To), ("transaction", Keyword::Transaction),
    ("true", Keyword::True), ("unlisten", Keyword::Unlisten), ("update", Keyword::Update), ("user", Keyword::User),
    ("values", Keyword::Values), ("with", Keyword::With), ("group", Keyword::Role),
    ("notify", Keyword::Notify),
];

/// The words that can precede a parenthesis in a read-only query: syntax, and common built-in functions.
#[rustfmt::skip]
const READING: [&str; 137] = [
    "in", "or", "not", "any", "all", "some", "where", "having", "on", "using", "when", "then", "else", "as",
    "exists", "array", "distinct", "union", "except", "intersect", "row", "over", "filter", "by", "limit", "offset",
    "coalesce", "greatest", "least", "nullif", "cast", "extract", "between", "like", "ilike", "is", "lateral",
    "only", "case", "interval", "numeric", "decimal", "varchar", "char", "character", "varying", "time", "timestamp",
    "float", "bit", "returning", "rollup", "cube", "sets", "materialized", "current_timestamp", "current_time",
    "localtime", "localtimestamp", "position", "substring", "overlay", "trim", "normalize", "count", "sum", "avg",
    "min", "max", "now", "lower", "upper", "length", "round", "abs", "floor", "ceil", "ceiling", "mod", "concat",
    "concat_ws", "left", "right", "split_part", "to_char", "to_date", "to_timestamp", "to_number", "date_trunc",
    "date_part", "age", "array_agg", "string_agg", "json_agg", "jsonb_agg", "json_build_object",
    "jsonb_build_object", "bool_and", "bool_or", "row_number", "rank", "dense_rank", "lag", "lead", "first_value",
    "unnest", "generate_series", "array_length", "cardinality", "md5", "random", "current_setting", "format",
    "version", "ltrim", "rtrim", "btrim", "strpos", "pg_sleep", "pg_backend_pid", "pg_is_in_recovery",
    "inet_server_addr", "inet_server_port", "current_database", "current_schema", "pg_typeof", "format_type",
    "to_regclass", "pg_size_pretty", "row_to_json", "to_json", "to_jsonb", "trunc", "sqrt", "power",
    "clock_timestamp", "join",
];

/// The object types that can be, contain or call a function or a view.
pub(super) const DEFINITIONS: [&str; 8] =
    ["aggregate", "extension", "function", "operator", "procedure", "routine", "schema", "view"];

/// The longest word in the table, in bytes.
const LENGTH_MAX: usize = 18;

/// All lists as a hash table with open addressing. The data for one probe is contiguous, so most lookups touch one
/// cache line. That matters because the CPU cache is cold when a request arrives after a pause.
static TABLE: [Entry; TABLE_SIZE] = table();
const TABLE_SIZE: usize = 512;
const WORDS: usize = KEYWORDS.len() + READING.len() + DEFINITIONS.len();

/// A slot of the table; empty if its length is zero.
#[derive(Clone, Copy)]
struct Entry {
    ends: [u64; 2],
    length: u8,
    keyword: Keyword,
    index: u8,
}

/// A word up to this length is identified by its [`ends`] alone.
const ENDS_LENGTH: usize = 16;

const fn table() -> [Entry; TABLE_SIZE] {
    let free = Entry { ends: [0; 2], length: 0, keyword: Keyword::Other, index: 0 };
    let mut table = [free; TABLE_SIZE];
    let mut index = 0;
    while index < WORDS {
        let word = word(index).as_bytes();
        let ends = ends(word);
        let mut place = place(ends, word.len());
        while table[place].length > 0 {
            place = (place + 1) % TABLE_SIZE;
        }
        let keyword = if index < KEYWORDS.len() {
            KEYWORDS[index].1
        } else if index < KEYWORDS.len() + READING.len() {
            Keyword::Reading
        } else {
            Keyword::Definition
        };
        table[place] = Entry { ends, length: word.len() as u8, keyword, index: index as u8 };
        index += 1;
    }
    table
}

const fn word(index: usize) -> &'static str {
    const READING_END: usize = KEYWORDS.len() + READING.len();
    if index < KEYWORDS.len() {
        KEYWORDS[index].0
    } else if index < READING_END {
        READING[index - KEYWORDS.len()]
    } else {
        DEFINITIONS[index - READING_END]
    }
}

/// The first and last eight bytes of a word of at least two bytes, ignoring case. For a shorter word they contain all
/// its bytes, in an order that depends on its length.
#[inline]
const fn ends(word: &[u8]) -> [u64; 2] {
    /// Lowercases letters, without mapping any other byte of a word to a byte that another word can contain.
    const SMALL: u64 = 0x2020_2020_2020_2020;
    let (first, last) = match (word.first_chunk::<8>(), word.last_chunk::<8>()) {
        (Some(first), Some(last)) => (u64::from_le_bytes(*first), u64::from_le_bytes(*last)),
        _ => match (word.first_chunk::<4>(), word.last_chunk::<4>()) {
            (Some(first), Some(last)) => {
                (u32::from_le_bytes(*first) as u64, u32::from_le_bytes(*last) as u64)
            }
            _ => (word[0] as u64 | (word[1] as u64) << 8, word[word.len() - 1] as u64),
        },
    };
    [first | SMALL, last | SMALL]
}

/// The hash slot of a word.
#[inline]
const fn place(ends: [u64; 2], length: usize) -> usize {
    let mixed =
        (ends[0] ^ ends[1].rotate_left(29) ^ length as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> 40) as usize % TABLE_SIZE
}

/// Looks up an unquoted word.
#[inline]
pub(super) fn of(word: &[u8]) -> Option<Keyword> {
    if !(2..=LENGTH_MAX).contains(&word.len()) {
        return None;
    }
    let ends = ends(word);
    let mut at = place(ends, word.len());
    loop {
        let entry = &TABLE[at];
        if entry.length == 0 {
            return None;
        }
        if entry.ends == ends
            && usize::from(entry.length) == word.len()
            && (word.len() <= ENDS_LENGTH
                || self::word(usize::from(entry.index)).as_bytes().eq_ignore_ascii_case(word))
        {
            return Some(entry.keyword);
        }
        at = (at + 1) % TABLE_SIZE;
    }
}

/// The flags that follow from a statement's verb alone.
pub(super) fn flags_of_verb(verb: Keyword) -> Flags {
    use Keyword as K;
    match verb {
        K::Select
        | K::Values
        | K::Table
        | K::With
        | K::Insert
        | K::Update
        | K::Delete
        | K::Merge => effects_of_verb(verb),
        K::Commit | K::End => effects_of_verb(verb) | Flags::UTILITY | Flags::COMMITS,
        _ => effects_of_verb(verb) | Flags::UTILITY,
    }
}

fn effects_of_verb(verb: Keyword) -> Flags {
    use Keyword as K;
    let none = Flags::default();
    match verb {
        K::Select | K::Values | K::Table | K::With | K::Show | K::Explain | K::Copy => none,
        K::Fetch | K::Move | K::Declare | K::Savepoint | K::Release => none,
        K::Set | K::Reset => Flags::MAY_SET,
        K::Discard => Flags::MAY_SET | Flags::SETS_UNNAMED | Flags::MAY_RELEASE | Flags::CHANNELS,
        K::Do | K::Call => {
            let session = Flags::MAY_SET | Flags::SETS_UNNAMED | Flags::MAY_HOLD;
            session | Flags::WRITES | Flags::CHANNELS
        }
        K::Listen => Flags::MAY_HOLD | Flags::CHANNELS,
        K::Load => Flags::MAY_HOLD,
        // The prepared statement's keywords add their own flags; so does the identifier in PREPARE TRANSACTION.
        K::Prepare => Flags::MAY_HOLD,
        K::Unlisten => Flags::MAY_RELEASE | Flags::CHANNELS,
        K::Notify => Flags::WRITES | Flags::CHANNELS,
        K::Close | K::Deallocate => Flags::MAY_RELEASE,
        K::Drop => Flags::MAY_RELEASE | Flags::WRITES,
        K::Begin | K::Start => Flags::BEGIN,
        K::Commit | K::End | K::Rollback | K::Abort => Flags::END,
        K::Insert | K::Update | K::Delete | K::Merge | K::Create | K::Alter | K::Execute => {
            Flags::WRITES
        }
        K::Analyze | K::And | K::Chain | K::Constraints | K::Database | K::For | K::From => {
            Flags::WRITES
        }
        K::Global | K::Hold | K::Into | K::Key | K::Local | K::Prepared | K::Program => {
            Flags::WRITES
        }
        K::Replace | K::Role | K::Share | K::System | K::Temporary | K::To => Flags::WRITES,
        K::Transaction | K::True | K::User => Flags::WRITES,
        K::Definition | K::Reading | K::Other => Flags::WRITES,
    }
}

/// The classification of a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Function {
    /// `set_config`.
    Sets,
    /// The view `pg_settings`, through which settings can be changed.
    Settings,
    /// The `synapsedb` prefix of settings.
    Synapsedb,
    /// A function or a temporary object, with the flags that its use sets.
    Flags(Flags),
}

/// Classifies the identifier at the start of `name`.
#[inline]
pub(super) fn function(name: &[u8]) -> Option<Function> {
    let [first, second, ..] = name else { return None };
    match (first | 0x20, second | 0x20) {
        // All relevant built-in names have these prefixes. Other names, such as pgbench's, are common.
        (b'p', b'g') if name.get(2) == Some(&b'_') => {}
        (b's', b'e' | b'y') | (b'l', b'o') => {}
        (b'n', b'e') | (b't', b'x') | (b'd', b'b') => {}
        _ => return None,
    }
    let name = name.strip_suffix(b"\"").unwrap_or(name);
    NAMES.iter().find(|(known, _)| matches(name, known)).map(|(_, function)| *function)
}

/// Whether a name equals this pattern, or starts with it if the pattern ends with `*`.
fn matches(name: &[u8], known: &str) -> bool {
    match known.strip_suffix('*') {
        Some(start) => {
            name.get(..start.len()).is_some_and(|head| head.eq_ignore_ascii_case(start.as_bytes()))
        }
        None => name.eq_ignore_ascii_case(known.as_bytes()),
    }
}

const HOLDS: Function = Function::Flags(Flags::MAY_HOLD);
const RELEASES: Function = Function::Flags(Flags::MAY_RELEASE);
const WRITES: Function = Function::Flags(Flags::WRITES);
const HOLDS_AND_WRITES: Function = Function::Flags(Flags::MAY_HOLD.with(Flags::WRITES));
const RELEASES_AND_WRITES: Function = Function::Flags(Flags::MAY_RELEASE.with(Flags::WRITES));

/// The names that affect classification, mostly built-in functions.
const NAMES: [(&str, Function); 44] = [
    ("set_config", Function::Sets),
    ("pg_settings", Function::Settings),
    ("synapsedb", Function::Synapsedb),
    ("synapsedb.*", Function::Synapsedb),
    ("pg_temp*", HOLDS),
    ("pg_advisory_lock*", HOLDS),
    ("pg_try_advisory_lock*", HOLDS),
    ("setseed", HOLDS),
    ("dblink_connect*", HOLDS),
    ("pg_create_logical_replication_slot", HOLDS_AND_WRITES),
    ("pg_create_physical_replication_slot", HOLDS_AND_WRITES),
    ("pg_copy_logical_replication_slot", HOLDS_AND_WRITES),
    ("pg_copy_physical_replication_slot", HOLDS_AND_WRITES),
    ("pg_replication_origin_session_setup", HOLDS_AND_WRITES),
    ("pg_advisory_unlock*", RELEASES),
    ("dblink_disconnect", RELEASES),
    ("pg_replication_origin_session_reset", RELEASES),
    ("pg_drop_replication_slot", RELEASES_AND_WRITES),
    ("nextval", WRITES),
    ("setval", WRITES),
    ("pg_notify", Function::Flags(Flags::WRITES.with(Flags::CHANNELS))),
    ("pg_listening_channels", Function::Flags(Flags::CHANNELS)),
    ("pg_logical_emit_message", WRITES),
    ("pg_current_xact_id", WRITES),
    ("txid_current", WRITES),
    ("lo_creat*", WRITES),
    ("lo_from_bytea", WRITES),
    ("lo_import*", WRITES),
    ("lo_open", WRITES),
    ("lo_put", WRITES),
    ("lo_truncate*", WRITES),
    ("lo_unlink", WRITES),
    ("lowrite", WRITES),
    ("dblink*", WRITES),
    ("pg_replication_origin_*", WRITES),
    ("pg_replication_slot_advance", WRITES),
    ("pg_create_restore_point", WRITES),
    ("pg_switch_wal", WRITES),
    ("pg_import_system_collations", WRITES),
    ("pg_extension_config_dump", WRITES),
    ("pg_restore_relation_stats", WRITES),
    ("pg_restore_attribute_stats", WRITES),
    ("pg_clear_relation_stats", WRITES),
    ("pg_clear_attribute_stats", WRITES),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn lookup_finds_all_keywords_and_no_other_words() {
        for (name, keyword) in KEYWORDS {
            assert!((2..=LENGTH_MAX).contains(&name.len()), "{name}");
            assert_eq!(of(name.as_bytes()), Some(keyword));
            assert_eq!(of(name.to_uppercase().as_bytes()), Some(keyword));
            assert_eq!(of(format!("{name}_").as_bytes()), None, "{name}");
        }
        for word in [
            "",
            "a",
            "at",
            "selecd",
            "sel",
            "\u{e4}b",
            "setting",
            "transactional",
            "t\u{fc}",
            "sezect",
            "s\u{5}lect",
            "current_\u{5f}imestamp",
            "current_yimestamp",
            "pg_is_innrecovery",
            "jsonb_builx_object",
        ] {
            assert_eq!(of(word.as_bytes()), None, "{word}");
        }
    }

    #[test]
    fn lookup_needs_fewer_than_two_probes_on_average() {
        let probes = |index: usize| {
            let word = word(index).as_bytes();
            let mut at = place(ends(word), word.len());
            let mut count = 1;
            while TABLE[at].length == 0 || usize::from(TABLE[at].index) != index {
                (at, count) = ((at + 1) % TABLE_SIZE, count + 1);
            }
            count
        };
        let count = WORDS;
        assert!(count <= usize::from(u8::MAX));
        let sum: usize = (0..count).map(probes).sum();
        assert!(sum < 2 * count, "{sum}");
        for name in READING {
            assert!((2..=LENGTH_MAX).contains(&name.len()), "{name}");
            assert_eq!(of(name.to_uppercase().as_bytes()), Some(Keyword::Reading));
        }
        for name in DEFINITIONS {
            assert!((2..=LENGTH_MAX).contains(&name.len()), "{name}");
            assert_eq!(of(name.as_bytes()), Some(Keyword::Definition));
        }
    }

    #[test]
    fn lookup_finds_all_listed_function_names() {
        for (name, function_of_it) in NAMES {
            let found = function(name.trim_end_matches('*').as_bytes());
            assert_eq!(found, Some(function_of_it), "{name}");
            let quoted = format!("{}\"", name.trim_end_matches('*'));
            assert_eq!(function(quoted.as_bytes()), Some(function_of_it), "{name}");
        }
        for name in
            ["", "p", "pg", "pg_class", "sum", "lower", "set_configs", "pg_advisory_xact_lock"]
        {
            assert_eq!(function(name.as_bytes()), None, "{name}");
        }
    }
}
