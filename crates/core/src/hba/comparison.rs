//! Finds the rules of a server that restrict clients whom the endpoints admit.
//!
//! For each pair of a restricting server rule and an admitting endpoint rule, the search tries the clients that match
//! both and as few other rules as possible. Such a client has names of the pair or names that no rule mentions, only
//! the memberships that the pair needs, and an address at the boundary of a range.

use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::collections::BTreeSet;
use std::fmt;

use super::lexer;
use super::rule::{Client, Pattern, Rule, accepts_password};
use super::rules::{Decision, Rules};

/// Two names that no rule can contain.
const OTHER_NAMES: [&str; 2] = ["\n1", "\n2"];

/// A line of `postgres.hba` that clients can bypass at the endpoints. Its text is omitted, because authentication
/// options can contain passwords.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UnenforcedRule {
    /// The line number.
    pub line: usize,
    /// False if the line cannot be evaluated, for example because it contains a host name.
    pub is_certain: bool,
}

struct Search<'a> {
    server: Rules,
    endpoints: &'a Rules,
    addresses: BTreeSet<IpAddr>,
    /// The values of `Client::is_tls` that the endpoints accept.
    encryption: &'a [bool],
}

/// Compares `postgres.hba`, which is followed by a rule that admits all clients, with the rules of the endpoints.
pub fn unenforced(server: &[String], endpoints: &Rules, tls_required: bool) -> Vec<UnenforcedRule> {
    // The agent writes each entry as one line.
    let entries: Vec<_> = server.iter().map(|entry| entry.replace(['\r', '\n'], " ")).collect();
    let (mut rules, mut found) = (Vec::new(), Vec::new());
    for line in lexer::lines(&entries) {
        match Rule::parse(&line) {
            Ok(rule) => rules.push(rule),
            Err(_) if is_harmless(&line.text) => {}
            Err(_) => found.push(UnenforcedRule { line: line.number, is_certain: false }),
        }
    }
    let networks = rules.iter().chain(&endpoints.0).filter_map(|rule| rule.network);
    let mut addresses: BTreeSet<_> = networks.flat_map(|network| network.boundaries()).collect();
    addresses.extend([IpAddr::V4(Ipv4Addr::UNSPECIFIED), IpAddr::V6(Ipv6Addr::UNSPECIFIED)]);
    let encryption: &[bool] = if tls_required { &[true] } else { &[true, false] };
    let search = Search { server: Rules(rules), endpoints, addresses, encryption };
    let bypassed = search.server.0.iter().filter(|rule| !rule.admits() && search.can_bypass(rule));
    found.extend(bypassed.map(|rule| UnenforcedRule { line: rule.line, is_certain: true }));
    found.sort();
    found
}

impl fmt::Display for UnenforcedRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = match self.is_certain {
            true => "restricts clients that the endpoints admit; restrict them in router.hba too",
            false => {
                "cannot be compared with router.hba; the endpoints might admit clients that it restricts"
            }
        };
        write!(f, "line {} of postgres.hba {problem}", self.line)
    }
}

impl Search<'_> {
    fn can_bypass(&self, restriction: &Rule) -> bool {
        if self.endpoints.is_empty() {
            return self.has_client([restriction, restriction]);
        }
        self.endpoints.0.iter().any(|rule| rule.admits() && self.has_client([restriction, rule]))
    }

    /// Whether the endpoints admit a client that matches both rules, and to which the server applies the first.
    fn has_client(&self, pair: [&Rule; 2]) -> bool {
        let is_shared = |address: &IpAddr| pair.iter().all(|rule| rule.matches_address(*address));
        let addresses: Vec<_> = self.addresses.iter().copied().filter(is_shared).collect();
        let Some(&address) = addresses.first() else { return false };
        let patterns = pair.iter().flat_map(|rule| rule.databases.iter().chain(&rule.roles));
        let names: Vec<_> = patterns.filter_map(name).chain(OTHER_NAMES).collect();
        let [first_groups, second_groups] = pair.map(groups);
        let has_login = |(database, role): (&str, &str), joined: (Option<&str>, Option<&str>)| {
            product(&[false, true], &[false, true]).any(
                |(is_physical_replication, is_same_role)| {
                    let client =
                        Client { address, is_tls: true, is_physical_replication, database, role };
                    let memberships = [joined.0, joined.1, is_same_role.then_some(database)];
                    let is_member = |group: &str| memberships.contains(&Some(group));
                    pair.iter().all(|rule| rule.matches_names(&client, &is_member))
                        && product(&addresses, self.encryption).any(|(address, is_tls)| {
                            self.bypasses(
                                &Client { address, is_tls, ..client },
                                &is_member,
                                pair[0].line,
                            )
                        })
                },
            )
        };
        product(&names, &names).any(|login| {
            product(&first_groups, &second_groups).any(|joined| has_login(login, joined))
        })
    }

    fn bypasses(&self, client: &Client<'_>, is_member: &dyn Fn(&str) -> bool, line: usize) -> bool {
        self.server.decide(client, is_member) == Decision::Reject { line }
            && self.endpoints.decide(client, is_member) == Decision::Admit
    }
}

/// Whether a line that cannot be evaluated is known to restrict no TCP client.
fn is_harmless(line: &str) -> bool {
    let tokens: Vec<_> = lexer::fields(line).into_iter().flatten().flatten().collect();
    tokens.first().is_some_and(|first| first.text == "local")
        || tokens.last().is_some_and(|last| accepts_password(&last.text))
}

fn name(pattern: &Pattern) -> Option<&str> {
    match pattern {
        Pattern::Name(name) | Pattern::Group(name) => Some(name),
        Pattern::All | Pattern::SameUser | Pattern::SameRole | Pattern::Replication => None,
    }
}

/// The memberships through which a role can match a rule, including none.
fn groups(rule: &Rule) -> Vec<Option<&str>> {
    let groups = rule.roles.iter().filter(|pattern| matches!(pattern, Pattern::Group(_)));
    groups.map(name).chain([None]).collect()
}

fn product<A: Copy, B: Copy>(left: &[A], right: &[B]) -> impl Iterator<Item = (A, B)> {
    left.iter().flat_map(move |a| right.iter().map(move |b| (*a, *b)))
}
