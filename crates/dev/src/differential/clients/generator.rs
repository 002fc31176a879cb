//! Chooses the next client and its request from the seed and the transaction states on the plain server.

use std::collections::{BTreeMap, VecDeque};

use anyhow::{Context as _, Result, bail};

use super::connection::Status;
use super::router::Router;
use super::rules::{Expansion, Grammar};
use super::runner::Runner;
use super::schedule::{Action, BATCH_SEPARATOR, Endpoint, Step};
use crate::differential::generator::draw;
use crate::sim::Chance;

const EXTENDED_PERCENT: u64 = 35;
const STATELESS_PERCENT: u64 = 30;
/// How often the previous client continues without a new choice among all clients.
const CONTINUE_PERCENT: u64 = 30;

pub(super) struct Generator<'a> {
    grammar: &'a Grammar,
    chance: Chance,
    /// The weights and names of this schedule's rules. With all rules, most clients would soon be pinned.
    rules: Vec<(u64, &'a str)>,
    usual: BTreeMap<String, String>,
    has_split: bool,
    clients: Vec<Client<'a>>,
    current: usize,
    last_number: u32,
}

/// A client that is replaced by one with a new number when it disconnects.
#[derive(Clone, Default)]
struct Client<'a> {
    number: u32,
    endpoint: Option<Endpoint>,
    is_stateless: bool,
    has_sent_request: bool,
    /// The remaining requests of a rule, with the rule's name.
    pending: VecDeque<(&'a str, String)>,
}

impl<'a> Generator<'a> {
    pub(super) fn new(grammar: &'a Grammar, router: &Router, clients: u16, seed: u64) -> Self {
        let mut chance = Chance::new(seed);
        let rules =
            grammar.rules.iter().filter(|(_, rule)| chance.percent(rule.percent.unwrap_or(100)));
        let rules = rules.map(|(name, rule)| (rule.weight, name.as_str())).collect();
        let (clients, has_split) =
            (vec![Client::default(); clients.into()], router.split_port.is_some());
        Self {
            grammar,
            chance,
            rules,
            usual: BTreeMap::new(),
            has_split,
            clients,
            current: 0,
            last_number: 0,
        }
    }

    /// Returns a step that does not wait for the pool, and the name of its rule.
    pub(super) fn next_step(&mut self, runner: &Runner<'_>) -> Result<(&'a str, Step)> {
        if !self.chance.percent(CONTINUE_PERCENT) {
            let indexes = 0..self.clients.len();
            let runnable: Vec<_> =
                indexes.filter(|index| runner.can_run(self.clients[*index].number)).collect();
            self.current = *self.chance.one_of(&runnable);
        }
        let Some(status) = runner.status(self.clients[self.current].number) else {
            return Ok(("connect", self.connect()?));
        };
        if self.clients[self.current].pending.is_empty() {
            let (name, text) = self.expand_rule(status)?;
            let requests = text.split(";;").map(|request| (name, request.trim().to_owned()));
            self.clients[self.current].pending.extend(requests);
        }
        let client = &mut self.clients[self.current];
        let (name, request) = client.pending.pop_front().context("a rule has no request")?;
        client.has_sent_request = true;
        Ok((name, Step::parse(client.number, &choose_protocol(&mut self.chance, &request))?))
    }

    fn connect(&mut self) -> Result<Step> {
        self.last_number += 1;
        let (number, is_stateless) = (self.last_number, self.chance.percent(STATELESS_PERCENT));
        self.clients[self.current] = Client { number, is_stateless, ..Client::default() };
        let conditions = [("has_split", self.has_split)];
        let login = self.expansion(&conditions).fragment("login")?.context("no login applies")?;
        let step = Step::parse(number, &format!("\\connect {login}"))?;
        if let Action::Connect(login) = &step.action {
            self.clients[self.current].endpoint = Some(login.endpoint);
        }
        Ok(step)
    }

    fn expand_rule(&mut self, status: Status) -> Result<(&'a str, String)> {
        let client = &self.clients[self.current];
        let conditions = [
            ("idle", status == Status::Idle),
            ("open", status == Status::InTransaction),
            ("failed", status == Status::Failed),
            ("stateful", !client.is_stateless && status != Status::Failed),
            ("new", !client.has_sent_request),
            ("write", client.endpoint == Some(Endpoint::Write)),
            ("read", client.endpoint == Some(Endpoint::Read)),
            ("split", client.endpoint == Some(Endpoint::Split)),
        ];
        let (grammar, mut candidates) = (self.grammar, self.rules.clone());
        let mut expansion = self.expansion(&conditions);
        while let Some(name) = draw(expansion.chance, &mut candidates) {
            let rule = &grammar.rules[name];
            if expansion.holds(&rule.when)?
                && let Some(text) = expansion.choose(rule.sql.as_slice())?
            {
                return Ok((name, text));
            }
        }
        bail!("invalid grammar: no rule applies under {conditions:?}")
    }

    fn expansion<'b>(&'b mut self, conditions: &'b [(&'static str, bool)]) -> Expansion<'b> {
        let (grammar, client) = (self.grammar, self.clients[self.current].number);
        Expansion { grammar, chance: &mut self.chance, usual: &mut self.usual, client, conditions }
    }
}

/// Turns statements into one query string, or into one batch of the extended protocol.
pub(super) fn choose_protocol(chance: &mut Chance, request: &str) -> String {
    if let Some(request) = request.strip_prefix("\\cancel ") {
        format!("\\cancel {}", choose_protocol(chance, request))
    } else if request.starts_with('\\') {
        request.to_owned()
    } else if chance.percent(EXTENDED_PERCENT) {
        let statements = request.split(BATCH_SEPARATOR).map(|sql| format!("\\extended {sql}"));
        statements.collect::<Vec<_>>().join(BATCH_SEPARATOR)
    } else {
        request.replace(BATCH_SEPARATOR, "; ").replace("/*?*/", "")
    }
}
