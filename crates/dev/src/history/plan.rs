//! Generates transactions in the forms that drivers send.

use std::collections::VecDeque;
use std::time::Duration;

use clap::ValueEnum;
use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::record::{Append, Isolation, Key, Number};

/// The number n belongs to the list n / 100, as in `schema.sql`.
const NUMBERS_PER_KEY: u32 = 100;
/// A list is replaced after this number of attempted appends.
const LIST_LENGTH_MAX: u32 = 24;
/// The number of recent lists with an unknown outcome that clients keep reading.
const DOUBTFUL_KEYS_MAX: usize = 16;

/// How the statements of a transaction are divided into requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Form {
    /// One statement that shows its write, or a read
    Autocommit,
    /// One SELECT that writes through a function, a view, an operator or dynamic SQL
    HiddenWrite,
    /// One CALL or DO
    Call,
    /// A transaction block, with one round trip for each statement
    Block,
    /// A transaction block in one query string, or before one Sync
    Batch,
    /// Several statements without BEGIN in one query string, or before one Sync
    ImplicitBatch,
    /// A transaction block that is sent without waiting, with a Query or a Sync for each statement
    Pipeline,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Simple,
    Unnamed,
    Prepared,
}

/// The kind of statement that appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Method {
    Insert,
    With,
    Trigger,
    /// Appends during the commit.
    DeferredTrigger,
    Function,
    Operator,
    View,
    /// Runs a command that the router cannot analyze.
    Dynamic,
    Call,
    Do,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Statement {
    Begin(Isolation),
    Append(Method, Append),
    Read(Key),
    /// Keeps the transaction open, so that faults interrupt it.
    Sleep,
    Savepoint,
    DivideByZero,
    RollbackToSavepoint,
    Commit,
    Rollback,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) form: Form,
    pub(super) protocol: Protocol,
    pub(super) isolation: Isolation,
    pub(super) statements: Vec<Statement>,
    /// When to send a cancel request, if the transaction is still running.
    pub(super) cancel_after: Option<Duration>,
}

/// The lists in use, which all clients share.
pub(super) struct Keys {
    /// The next number of each list.
    active: Vec<Number>,
    next: Key,
    doubtful: VecDeque<Key>,
}

impl Form {
    /// Whether each statement is a request of its own.
    pub(super) fn has_separate_requests(self) -> bool {
        matches!(self, Self::Block | Self::Pipeline)
    }
}

impl Method {
    pub(super) const ALL: [Self; 10] = [
        Self::Insert,
        Self::With,
        Self::Trigger,
        Self::DeferredTrigger,
        Self::Function,
        Self::Operator,
        Self::View,
        Self::Dynamic,
        Self::Call,
        Self::Do,
    ];

    /// The statement, with `$1` for the number.
    fn template(self) -> String {
        let insert = include_str!("sql/append.sql").trim_end();
        match self {
            Self::Insert => insert,
            Self::With => return format!("with a as ({insert} returning key) select key from a"),
            Self::Trigger => "insert into history.inbox values ($1::int)",
            Self::DeferredTrigger => "insert into history.deferred_inbox (number) values ($1::int)",
            Self::Function => "select history.append($1::int)",
            Self::Operator => "select ### $1::int",
            Self::View => {
                "select * from history.appender where millions = $1::int / 1000000 \
                 and thousands = $1::int / 1000 % 1000 and units = $1::int % 1000"
            }
            Self::Dynamic => "select history.run('select history.append(' || $1::int || ')')",
            Self::Call => "call history.call_append($1::int)",
            Self::Do => "do 'begin perform history.append($1); end'",
        }
        .to_owned()
    }
}

impl Statement {
    /// The statement's text, and the value of its parameter if it has one.
    pub(super) fn sql(self) -> (String, Option<u32>) {
        let text = match self {
            Self::Append(Method::Do, append) => {
                return (Method::Do.template().replace("$1", &append.number.to_string()), None);
            }
            Self::Append(method, append) => return (method.template(), Some(append.number)),
            Self::Read(key) => {
                let list = "select numbers from history.lists where key = $1::int";
                return (format!("select ({list}), current_setting('cluster_name')"), Some(key));
            }
            Self::Begin(level) => return (format!("begin isolation level {}", level.sql()), None),
            Self::Sleep => "select pg_sleep(0.05)",
            Self::Savepoint => "savepoint s",
            Self::DivideByZero => "select 1 / 0",
            Self::RollbackToSavepoint => "rollback to s",
            Self::Commit => "commit",
            Self::Rollback => "rollback",
        };
        (text.to_owned(), None)
    }

    /// A short description for transcripts.
    pub(super) fn label(self) -> String {
        match self {
            Self::Begin(_) => "begin".to_owned(),
            Self::Append(method, append) => format!("append {} by {method:?}", append.number),
            Self::Read(key) => format!("read {key}"),
            Self::Sleep
            | Self::Savepoint
            | Self::DivideByZero
            | Self::RollbackToSavepoint
            | Self::Commit
            | Self::Rollback => self.sql().0,
        }
    }
}

impl Plan {
    /// A random transaction for a session whose default isolation level is `default`.
    pub(super) fn generate(
        form: Form,
        default: Isolation,
        keys: &mut Keys,
        rng: &mut StdRng,
    ) -> Self {
        let protocol = pick(&[Protocol::Simple, Protocol::Unnamed, Protocol::Prepared], rng);
        let mut single = |methods: &[Method], rng: &mut StdRng| {
            vec![Statement::Append(pick(methods, rng), keys.append(rng))]
        };
        let mut isolation = default;
        let statements = match form {
            Form::Autocommit if rng.random() => vec![Statement::Read(keys.read(rng))],
            Form::Autocommit => single(
                &[Method::Insert, Method::With, Method::Trigger, Method::DeferredTrigger],
                rng,
            ),
            Form::HiddenWrite => {
                single(&[Method::Function, Method::Operator, Method::View, Method::Dynamic], rng)
            }
            Form::Call => single(&[Method::Call, Method::Do], rng),
            Form::ImplicitBatch => body(keys, rng),
            Form::Block | Form::Batch | Form::Pipeline => {
                isolation = pick(&Isolation::ALL, rng);
                block(form, isolation, keys, rng)
            }
        };
        // On any PostgreSQL server, the requests after a canceled BEGIN commit individually.
        let is_canceled = form != Form::Pipeline && rng.random_ratio(1, 12);
        let cancel_after =
            is_canceled.then(|| Duration::from_micros(1 << rng.random_range(8..19_u32)));
        Self { form, protocol, isolation, statements, cancel_after }
    }

    /// An autocommit read of one list.
    pub(super) fn read(key: Key, isolation: Isolation) -> Self {
        let (form, protocol) = (Form::Autocommit, Protocol::Simple);
        Self {
            form,
            protocol,
            isolation,
            statements: vec![Statement::Read(key)],
            cancel_after: None,
        }
    }

    /// The statements of each request. A request ends with one ReadyForQuery.
    pub(super) fn requests(&self) -> std::slice::Chunks<'_, Statement> {
        let length = if self.form.has_separate_requests() { 1 } else { self.statements.len() };
        self.statements.chunks(length)
    }

    /// Whether the transaction rolls this statement back to a savepoint, and so recovers from its failure.
    pub(super) fn is_undone(&self, index: usize) -> bool {
        let (before, after) = (&self.statements[..index], &self.statements[index + 1..]);
        before.iter().any(|it| matches!(it, Statement::Savepoint))
            && after.iter().any(|it| matches!(it, Statement::RollbackToSavepoint))
    }
}

impl Keys {
    pub(super) fn new(count: u32) -> Self {
        let active = (1..=count).map(|key| key * NUMBERS_PER_KEY).collect();
        Self { active, next: count + 1, doubtful: VecDeque::new() }
    }

    /// Has clients keep reading a list after an unknown outcome. The list is usually retired too, because further
    /// appends would conflict with a late commit, and hide it.
    pub(super) fn doubt(&mut self, key: Key, rng: &mut StdRng) {
        self.doubtful.push_front(key);
        self.doubtful.truncate(DOUBTFUL_KEYS_MAX);
        let slot = self.active.iter().position(|number| number / NUMBERS_PER_KEY == key);
        if let Some(slot) = slot.filter(|_| rng.random_ratio(7, 8)) {
            self.retire(slot);
        }
    }

    fn append(&mut self, rng: &mut StdRng) -> Append {
        let slot = rng.random_range(0..self.active.len());
        let number = self.active[slot];
        self.active[slot] += 1;
        if self.active[slot] % NUMBERS_PER_KEY == LIST_LENGTH_MAX {
            self.retire(slot);
        }
        Append { key: number / NUMBERS_PER_KEY, number, is_undone: false }
    }

    fn read(&self, rng: &mut StdRng) -> Key {
        if !self.doubtful.is_empty() && rng.random_ratio(1, 6) {
            return self.doubtful[rng.random_range(0..self.doubtful.len())];
        }
        pick(&self.active, rng) / NUMBERS_PER_KEY
    }

    fn retire(&mut self, slot: usize) {
        self.active[slot] = self.next * NUMBERS_PER_KEY;
        self.next += 1;
    }
}

/// Up to three appends and two reads. The appends are in the order of their keys, which avoids deadlocks.
fn body(keys: &mut Keys, rng: &mut StdRng) -> Vec<Statement> {
    let count = pick(&[0, 1, 1, 2, 2, 2, 3, 3], rng);
    let mut appends: Vec<_> = (0..count).map(|_| keys.append(rng)).collect();
    appends.sort_by_key(|append| append.number);
    let mut statements = Vec::new();
    for append in &appends {
        let method = Some(pick(&Method::ALL, rng)).filter(|it| *it != Method::DeferredTrigger);
        let method = method.filter(|_| rng.random()).unwrap_or(Method::Insert);
        statements.push(Statement::Append(method, *append));
    }
    for _ in 0..if appends.is_empty() { 3 } else { rng.random_range(0..=2) } {
        let own = appends.choose(rng).filter(|_| rng.random_ratio(1, 3));
        let key = own.map_or_else(|| keys.read(rng), |append| append.key);
        statements.insert(rng.random_range(0..=statements.len()), Statement::Read(key));
    }
    if rng.random_ratio(1, 8) {
        statements.insert(rng.random_range(0..=statements.len()), Statement::Sleep);
    }
    if let Some(Statement::Append(method, _)) = statements.last_mut()
        && rng.random_ratio(1, 8)
    {
        *method = Method::DeferredTrigger;
    }
    statements
}

fn block(form: Form, isolation: Isolation, keys: &mut Keys, rng: &mut StdRng) -> Vec<Statement> {
    let mut statements = body(keys, rng);
    if rng.random_ratio(1, 4) {
        let append = Append { is_undone: true, ..keys.append(rng) };
        let mut undone =
            vec![Statement::Savepoint, Statement::Append(pick(&Method::ALL, rng), append)];
        // An error ends a batch.
        undone.extend((form != Form::Batch && rng.random()).then_some(Statement::DivideByZero));
        undone.push(Statement::RollbackToSavepoint);
        let is_later =
            |it: &Statement| matches!(it, Statement::Append(_, it) if it.number > append.number);
        let index = statements.iter().position(is_later).unwrap_or(statements.len());
        statements.splice(index..index, undone);
    }
    statements.insert(0, Statement::Begin(isolation));
    statements.push(if rng.random_ratio(1, 8) { Statement::Rollback } else { Statement::Commit });
    statements
}

fn pick<T: Copy>(choices: &[T], rng: &mut StdRng) -> T {
    choices[rng.random_range(0..choices.len())]
}
