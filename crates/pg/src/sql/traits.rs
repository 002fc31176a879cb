//! Determines from tokens alone how a query string can affect its session, fast enough to run on every query.
//!
//! The classification is conservative. A string without [`Flags::MAY_SET`] changes no setting, a string without
//! [`Flags::MAY_HOLD`] leaves no session state, and a string without [`Flags::WRITES`] contains no writing statement.
//! The exception is the effects of called functions, since only PostgreSQL's built-in functions are known here. Invalid
//! SQL can get any flags.

use std::fmt;
use std::ops::{BitOr, BitOrAssign};

use super::keyword::{self, Function, Keyword};
use super::lexer::{Kind, Lexer, Token, is_any};

/// The lexical traits of a query string.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traits {
    /// The combined flags of its statements.
    pub flags: Flags,
}

/// A set of traits.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Flags(u32);

impl Flags {
    /// The text may change a setting beyond its transaction: SET (not SET LOCAL, TRANSACTION or CONSTRAINTS), RESET,
    /// DISCARD, `set_config` (unless its third argument is `true`), UPDATE of `pg_settings`, DO, CALL, and ALTER of a
    /// role, a database or the system, which sets defaults for new sessions.
    pub const MAY_SET: Self = Self(1);
    /// With [`MAY_SET`](Self::MAY_SET): the text does not name the setting.
    pub const SETS_UNNAMED: Self = Self(1 << 1);
    /// The text may create session state: temporary tables, LISTEN, PREPARE, DECLARE … WITH HOLD, advisory locks, LOAD,
    /// DO, CALL, `setseed`, and other state of built-in functions and extensions.
    pub const MAY_HOLD: Self = Self(1 << 2);
    /// The text may release session state: UNLISTEN, CLOSE, DEALLOCATE, DISCARD, DROP, unlocking advisory locks.
    pub const MAY_RELEASE: Self = Self(1 << 3);
    /// The text begins a transaction: BEGIN, START TRANSACTION, or AND CHAIN.
    pub const BEGIN: Self = Self(1 << 4);
    /// The text ends a transaction: COMMIT, END, ROLLBACK (not to a savepoint), ABORT, PREPARE TRANSACTION.
    pub const END: Self = Self(1 << 5);
    /// The text may write or lock rows, or needs a node that accepts writes.
    pub const WRITES: Self = Self(1 << 6);
    /// The text appears to call a function that is not known to be read-only, and so may write.
    pub const CALLS: Self = Self(1 << 11);
    /// The text contains more than one statement, including the statements of a BEGIN ATOMIC … END body.
    pub const SEVERAL: Self = Self(1 << 7);
    /// The text drops a database, which must have no sessions.
    pub const OTHER_DATABASE_DROP: Self = Self(1 << 8);
    /// The text shows, sets or resets a setting with the prefix `synapsedb`.
    pub const OWN: Self = Self(1 << 9);
    /// The text commits a transaction block: COMMIT or END, not that of a prepared transaction.
    pub const COMMITS: Self = Self(1 << 12);
    /// The text has a statement other than SELECT, INSERT, UPDATE, DELETE, MERGE, VALUES and TABLE, which may commit
    /// internally or have nontransactional effects.
    pub const UTILITY: Self = Self(1 << 13);
    /// A standard string contains a backslash. With `standard_conforming_strings = off` the text may be scanned
    /// differently, and the other flags are then unreliable.
    pub const BACKSLASH: Self = Self(1 << 10);
    /// The text uses notifications: LISTEN, UNLISTEN, NOTIFY, DISCARD, DO, CALL, `pg_notify`, `pg_listening_channels`.
    /// The effects of other functions are unknown.
    pub const CHANNELS: Self = Self(1 << 14);
    /// The text may change functions or views: CREATE, ALTER or DROP of a function, view, schema, extension or
    /// operator, or a DO whose body mentions one.
    pub const DEFINES: Self = Self(1 << 15);

    /// The text may create a table from a query or contain DDL in a string: CREATE, SELECT INTO or DO.
    pub const CREATES: Self = Self(1 << 24);
    /// The text contains ANALYZE, VACUUM, CLUSTER or REINDEX.
    pub const MAINTAINS: Self = Self(1 << 25);

    /// The text may change a setting for the rest of its transaction only: SET LOCAL, `set_config` with `true`.
    pub const SETS_LOCALLY: Self = Self(1 << 16);
    /// The text may change `synapsedb.commit_scope`: a statement that changes settings mentions that name.
    pub const SETS_SCOPE: Self = Self(1 << 17);

    const NAMES: [(Self, &str); 20] = [
        (Self::MAY_SET, "MAY_SET"),
        (Self::SETS_UNNAMED, "SETS_UNNAMED"),
        (Self::MAY_HOLD, "MAY_HOLD"),
        (Self::MAY_RELEASE, "MAY_RELEASE"),
        (Self::BEGIN, "BEGIN"),
        (Self::END, "END"),
        (Self::WRITES, "WRITES"),
        (Self::CALLS, "CALLS"),
        (Self::COMMITS, "COMMITS"),
        (Self::UTILITY, "UTILITY"),
        (Self::SEVERAL, "SEVERAL"),
        (Self::OTHER_DATABASE_DROP, "OTHER_DATABASE_DROP"),
        (Self::OWN, "OWN"),
        (Self::BACKSLASH, "BACKSLASH"),
        (Self::CHANNELS, "CHANNELS"),
        (Self::DEFINES, "DEFINES"),
        (Self::CREATES, "CREATES"),
        (Self::MAINTAINS, "MAINTAINS"),
        (Self::SETS_LOCALLY, "SETS_LOCALLY"),
        (Self::SETS_SCOPE, "SETS_SCOPE"),
    ];
    const NONE: Self = Self(0);

    /// Whether any of these flags is set.
    pub const fn has(self, any: Self) -> bool {
        self.0 & any.0 != 0
    }

    /// Whether no flag is set.
    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The union of both sets.
    pub const fn with(self, others: Self) -> Self {
        Self(self.0 | others.0)
    }

    /// Clears these flags.
    pub fn remove(&mut self, flags: Self) {
        self.0 &= !flags.0;
    }
}

impl BitOr for Flags {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        self.with(other)
    }
}

impl BitOrAssign for Flags {
    fn bitor_assign(&mut self, other: Self) {
        self.0 |= other.0;
    }
}

impl fmt::Debug for Flags {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Self::NAMES.iter().filter(|(flag, _)| self.has(*flag));
        formatter.debug_set().entries(names.map(|(_, name)| name)).finish()
    }
}

/// The flags for a construct that can hide a name or a call.
const HIDDEN: Flags =
    Flags::MAY_SET.with(Flags::SETS_UNNAMED).with(Flags::MAY_HOLD).with(Flags::WRITES);

impl Traits {
    /// The traits of a query string with any number of statements, without its terminating NUL byte.
    pub fn of(text: &[u8]) -> Self {
        let mut lexer = Lexer::new(text);
        let (mut scan, mut statements) = (Scan::default(), 0_u32);
        let (mut flags, mut start) = (Flags::NONE, 0);
        for token in lexer.by_ref() {
            if token.kind == Kind::Symbol(b';') {
                flags |= scan.finish(&text[start..token.start]);
                start = token.end;
                continue;
            }
            if scan.tokens == 0 {
                statements += 1;
            }
            scan.take(token, text);
        }
        flags |= scan.finish(&text[start..]);
        if statements > 1 {
            flags |= Flags::SEVERAL;
        }
        if lexer.has_backslash {
            flags |= Flags::BACKSLASH;
        }
        Self { flags }
    }
}

/// The scanner state for the current statement.
#[derive(Default)]
struct Scan {
    flags: Flags,
    /// The statement's verb, once it has been scanned.
    verb: Option<Keyword>,
    /// The number of tokens in the statement so far, without the parentheses in front of the verb.
    tokens: u32,
    /// The previous word, if it is a known keyword.
    previous: Option<Keyword>,
    /// How many parentheses and brackets are open.
    depth: u32,
    /// Whether the previous token is a name that a parenthesis would turn into a call.
    is_callable: bool,
    /// Whether the previous token is a dot.
    is_qualified: bool,
    /// The previous token was a closing parenthesis.
    follows_parenthesis: bool,
    call: Call,
    updates: bool,
    has_settings_view: bool,
}

/// The position within a call of `set_config`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Call {
    /// Outside any call.
    #[default]
    Outside,
    /// After the function name.
    Named,
    /// Between the parentheses, the outer of which is at this depth.
    Inside {
        depth: u32,
        argument: u32,
        /// How many tokens the argument has so far.
        tokens: u32,
        /// Whether the argument's first token makes the call local or, in the first argument, names a setting.
        is_plain: bool,
    },
}

impl Scan {
    /// Ends the statement and returns its flags.
    fn finish(&mut self, statement: &[u8]) -> Flags {
        let Self { mut flags, verb, call, updates, has_settings_view, .. } = std::mem::take(self);
        if matches!(call, Call::Inside { .. }) || updates && has_settings_view {
            flags |= Flags::MAY_SET | Flags::SETS_UNNAMED;
        }
        // ALTER ROLE and ALTER DATABASE affect only new sessions.
        if flags.has(Flags::MAY_SET.with(Flags::SETS_LOCALLY))
            && verb != Some(Keyword::Alter)
            && mentions_commit_scope(statement)
        {
            flags |= Flags::SETS_SCOPE;
        }
        flags
    }

    #[inline]
    fn take(&mut self, token: Token, text: &[u8]) {
        let piece = &text[token.start..token.end];
        let word = match token.kind {
            Kind::Word => keyword::of(piece),
            _ => None,
        };
        if self.call != Call::Outside {
            self.in_call(token.kind, word);
        }
        match token.kind {
            Kind::Word => self.word(word, piece),
            Kind::Quoted => self.name(&piece[1..]),
            Kind::Escaped => self.flags |= HIDDEN,
            Kind::String | Kind::EscapedString => self.string(piece),
            Kind::Number => {}
            Kind::Symbol(b'(') if self.verb.is_none() => {
                self.depth += 1;
                self.tokens = self.tokens.max(1);
                return;
            }
            Kind::Symbol(symbol) => self.symbol(symbol),
        }
        if self.verb.is_none() {
            self.begin(Keyword::Other);
        }
        self.is_callable = match (token.kind, word) {
            (Kind::Quoted, _) | (Kind::Word, None) => true,
            (Kind::Word, Some(word)) => self.is_qualified || !word.is_before_parenthesis(),
            _ => false,
        };
        self.is_qualified = token.kind == Kind::Symbol(b'.');
        if self.is_qualified && self.follows_parenthesis {
            // `(value).name` can mean `name(value)`.
            self.flags |= Flags::CALLS;
        }
        self.follows_parenthesis = token.kind == Kind::Symbol(b')');
        self.previous = word;
        self.tokens += 1;
    }

    fn symbol(&mut self, symbol: u8) {
        match symbol {
            b'(' => {
                self.depth += 1;
                if self.is_callable {
                    self.flags |= Flags::CALLS;
                }
            }
            b'[' => self.depth += 1,
            b')' | b']' => self.depth = self.depth.saturating_sub(1),
            // A setting whose prefix has the same name as a clause of SET.
            b'.' | b'=' if self.is_set_clause() => self.flags |= Flags::MAY_SET,
            _ => {}
        }
    }

    /// Whether the previous token is the LOCAL, TRANSACTION or CONSTRAINTS of a SET.
    fn is_set_clause(&self) -> bool {
        use Keyword::{Constraints, Local, Set, Transaction};
        self.verb == Some(Set)
            && self.tokens == 2
            && matches!(self.previous, Some(Local | Transaction | Constraints))
    }

    fn string(&mut self, piece: &[u8]) {
        let is_second = self.tokens == 2 && self.previous == Some(Keyword::Transaction);
        if self.verb == Some(Keyword::Prepare) && is_second {
            self.flags.remove(Flags::MAY_HOLD);
            self.flags |= Flags::END | Flags::WRITES;
        }
        // A search path that begins with `pg_temp` makes plain tables temporary.
        let may_be_path = self.verb == Some(Keyword::Set) || self.call != Call::Outside;
        if may_be_path && contains(piece, b"pg_temp") {
            self.flags |= Flags::MAY_HOLD;
        }
        if self.verb == Some(Keyword::Do)
            && keyword::DEFINITIONS.iter().any(|word| contains(piece, word.as_bytes()))
        {
            self.flags |= Flags::DEFINES;
        }
    }

    #[inline]
    fn word(&mut self, word: Option<Keyword>, piece: &[u8]) {
        match (self.verb, word) {
            (None, None) => {
                if is_any(piece, &["vacuum", "cluster", "reindex"]) {
                    self.flags |= Flags::MAINTAINS;
                }
                self.begin(Keyword::Other);
            }
            (None, Some(word)) => self.begin(word),
            (Some(verb), Some(word)) => self.go_on(verb, word),
            (Some(_), None) => self.name(piece),
        }
    }

    /// Processes the verb.
    fn begin(&mut self, word: Keyword) {
        self.verb = Some(word);
        self.tokens = 0;
        self.flags |= keyword::flags_of_verb(word);
        self.updates = word == Keyword::Update;
        match word {
            Keyword::Create | Keyword::Do => self.flags |= Flags::CREATES,
            Keyword::Analyze => self.flags |= Flags::MAINTAINS,
            _ => {}
        }
    }

    /// Processes a keyword after the verb.
    fn go_on(&mut self, verb: Keyword, word: Keyword) {
        use Keyword as K;
        match word {
            K::Insert | K::Update | K::Delete | K::Merge | K::Into if verb != K::Explain => {
                self.flags |= Flags::WRITES;
                self.updates |= word == K::Update;
                if word == K::Into && !matches!(self.previous, Some(K::Insert | K::Merge)) {
                    self.flags |= Flags::CREATES;
                }
            }
            K::Update => self.updates = true,
            K::Share if matches!(self.previous, Some(K::For | K::Key)) => {
                self.flags |= Flags::WRITES;
            }
            K::Analyze if verb == K::Explain => self.flags |= Flags::WRITES,
            K::From | K::Program if verb == K::Copy && self.depth == 0 => {
                self.flags |= Flags::WRITES;
            }
            K::Temporary if self.makes_temporary() => self.flags |= Flags::MAY_HOLD,
            K::Hold if verb == K::Declare && self.previous == Some(K::With) => {
                self.flags |= Flags::MAY_HOLD;
            }
            K::To if verb == K::Rollback && self.tokens <= 2 => self.flags.remove(Flags::END),
            K::To if self.is_set_clause() => self.flags |= Flags::MAY_SET,
            K::Prepared if self.flags.has(Flags::END) && self.tokens == 1 => {
                self.flags.remove(Flags::END.with(Flags::COMMITS));
                self.flags |= Flags::WRITES;
            }
            K::Chain if self.flags.has(Flags::END) && self.previous == Some(K::And) => {
                self.flags |= Flags::BEGIN;
            }
            K::Local | K::Transaction | K::Constraints if verb == K::Set && self.tokens == 1 => {
                self.flags.remove(Flags::MAY_SET);
                if word == K::Local {
                    self.flags |= Flags::SETS_LOCALLY;
                }
            }
            K::Database if verb == K::Drop && self.tokens == 1 => {
                self.flags |= Flags::OTHER_DATABASE_DROP;
            }
            K::Definition if matches!(verb, K::Create | K::Alter | K::Drop) => {
                self.flags |= Flags::DEFINES;
            }
            K::Database | K::Role | K::User | K::System if verb == K::Alter && self.tokens == 1 => {
                self.flags |= Flags::MAY_SET | Flags::SETS_UNNAMED;
            }
            _ => {}
        }
    }

    /// Whether TEMP here creates a temporary object: after CREATE or INTO and their modifiers.
    fn makes_temporary(&self) -> bool {
        use Keyword as K;
        matches!(self.previous, Some(K::Create | K::Into | K::Local | K::Global | K::Replace))
    }

    /// Processes a name.
    fn name(&mut self, piece: &[u8]) {
        match keyword::function(piece) {
            None => {}
            Some(Function::Sets) if self.call == Call::Outside => self.call = Call::Named,
            // A call nested in the arguments of another is not analyzed.
            Some(Function::Sets) => self.flags |= Flags::MAY_SET | Flags::SETS_UNNAMED,
            Some(Function::Flags(flags)) => self.flags |= flags,
            Some(Function::Settings) => self.has_settings_view = true,
            Some(Function::Synapsedb) => {
                use Keyword::{Reset, Set, Show};
                if matches!(self.verb, Some(Set | Reset | Show)) && self.tokens <= 2 {
                    self.flags |= Flags::OWN;
                }
            }
        }
    }

    /// Follows a call of `set_config` up to its end.
    fn in_call(&mut self, kind: Kind, word: Option<Keyword>) {
        match (self.call, kind) {
            (Call::Named, Kind::Symbol(b'(')) => {
                let depth = self.depth + 1;
                self.call = Call::Inside { depth, argument: 0, tokens: 0, is_plain: false };
            }
            (Call::Named, _) | (Call::Outside, _) => self.call = Call::Outside,
            (Call::Inside { depth, argument, tokens, is_plain }, kind) if self.depth == depth => {
                match kind {
                    Kind::Symbol(b')') => {
                        self.flags |= match argument == 2 && tokens == 1 && is_plain {
                            true => Flags::SETS_LOCALLY,
                            false => Flags::MAY_SET,
                        };
                        self.call = Call::Outside;
                    }
                    Kind::Symbol(b',') => {
                        if argument == 0 && !(tokens == 1 && is_plain) {
                            self.flags |= Flags::SETS_UNNAMED;
                        }
                        let argument = argument + 1;
                        self.call = Call::Inside { depth, argument, tokens: 0, is_plain: false };
                    }
                    kind => {
                        let is_plain = match argument {
                            0 => kind == Kind::String,
                            _ => word == Some(Keyword::True),
                        };
                        let tokens = tokens + 1;
                        self.call = Call::Inside { depth, argument, tokens, is_plain };
                    }
                }
            }
            // A nested token means that the argument is more than a single word.
            (Call::Inside { depth, argument, .. }, _) => {
                self.call = Call::Inside { depth, argument, tokens: 9, is_plain: false };
            }
        }
    }
}

/// Whether SQL text or a parameter value contains the name of the setting `synapsedb.commit_scope`.
pub fn mentions_commit_scope(text: &[u8]) -> bool {
    contains(text, b"commit_scope")
}

/// Whether `text` contains `part`, ignoring ASCII case.
pub fn contains(text: &[u8], part: &[u8]) -> bool {
    text.windows(part.len()).any(|window| window.eq_ignore_ascii_case(part))
}

#[cfg(test)]
mod tests;
