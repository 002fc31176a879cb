//! Recognizes shard-local requests, whose results depend only on the shards of their keys. Performs no I/O.

use std::rc::Rc;
use std::sync::Arc;

use synapsedb_cluster::shard_service::Catalog;
use synapsedb_core::shard::key::KeyType;
use synapsedb_core::shard::{Shard, ShardSet};
use synapsedb_pg::sql::commits;
use synapsedb_pg::sql::targets::{Confined, Value};
use synapsedb_pg::sql::traits::contains;

use super::bind::{Datum, Parameters};
use super::cache::StatementCache;
use super::statement::Statement;
use crate::session::statements::{self, SessionStatements};
use crate::wire::messages::{second_text, split_text};
use crate::wire::request::{Extent, extent, messages_of};

/// The size limit of a request that is examined.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 << 10;

/// A complete request that executes every statement that it mentions, and leaves no named portal.
/// It consists of query strings, with parameters in the case of a Bind.
pub(crate) struct Request<'a>(Vec<(&'a [u8], Option<Parameters<'a>>)>);

/// The statements that a [`Request`] executes.
pub(super) struct Executions<'a>(pub(super) Vec<(Rc<Statement>, Parameters<'a>)>);

/// The access properties of a shard-local request.
#[derive(Clone, Copy, Default)]
pub(super) struct LocalAccess {
    pub(super) shards: ShardSet,
    pub(super) writes: bool,
    /// The request starts with BEGIN.
    pub(super) begins: bool,
}

impl<'a> Request<'a> {
    /// The request at the start of `input`.
    pub(crate) fn of(known: &'a SessionStatements, input: &'a [u8]) -> Option<Self> {
        let Extent::Whole(length) = extent(input, REQUEST_BYTES_MAX) else { return None };
        let (mut executed, mut parsed, mut bound) = (Vec::new(), Vec::new(), None);
        let mut unbound = None;
        for (number, (tag, body)) in messages_of(&input[..length]).enumerate() {
            match (tag, body) {
                (b'Q', _) if number == 0 => executed.push((statements::text(body), None)),
                (b'P', _) if unbound.is_none() => {
                    let (name, parse) = split_text(body)?;
                    parsed.push((name, parse));
                    unbound = Some(name);
                }
                (b'B', [0, ..]) if bound.is_none() => {
                    let name = second_text(body)?;
                    unbound.take_if(|unbound| *unbound == name);
                    let here = parsed.iter().rfind(|(other, _)| *other == name);
                    let parse =
                        here.map_or_else(|| known.bound_statement(body), |(_, parse)| parse);
                    bound = Some((statements::text(parse), Some(Parameters::of(parse, body))));
                }
                (b'E', [0, ..]) => executed.push(bound.take()?),
                (b'D', [b'S', name @ .., 0]) if parsed.iter().any(|it| it.0 == name) => {}
                (b'D', [b'P', 0]) if bound.is_some() => {}
                (b'S' | b'C', _) => {}
                _ => return None,
            }
        }
        (unbound.is_none() && bound.is_none()).then_some(Self(executed))
    }

    /// Whether the request is a BEGIN without options.
    pub(crate) fn is_begin(&self) -> bool {
        let [(text, parameters)] = &self.0[..] else { return false };
        let mut texts = commits::texts(text);
        contains(text, b"begin")
            && texts.next().is_some_and(is_begin)
            && (parameters.is_some() || texts.next().is_none())
    }

    /// `None` if the request binds an empty or unknown statement.
    pub(super) fn executions(
        self,
        cache: &StatementCache,
        catalog: &Arc<Catalog>,
    ) -> Option<Executions<'a>> {
        let mut executions = Vec::new();
        for (text, parameters) in self.0 {
            let mut statements = cache.statements(catalog, text);
            match parameters {
                Some(parameters) => executions.push((statements.next()?, parameters)),
                None => executions.extend(statements.map(|it| (it, Parameters::default()))),
            }
        }
        Some(Executions(executions))
    }
}

impl Executions<'_> {
    /// `None` unless the request is shard-local.
    pub(super) fn local_access(&self, catalog: &Catalog) -> Option<LocalAccess> {
        let mut access =
            LocalAccess { begins: is_begin(&self.0.first()?.0.text), ..LocalAccess::default() };
        for (statement, parameters) in &self.0[usize::from(access.begins)..] {
            let Confined { target, writes } = statement.confined()?;
            // Non-ASCII names depend on the client's encoding.
            let key = catalog
                .keys
                .get(&target.table)
                .filter(|key| target.table.is_ascii() && key.column.is_ascii())?;
            if !(if *writes { key.has_local_writes } else { key.has_local_reads }) {
                return None;
            }
            let values = match target.columns.iter().find(|(name, _)| *name == key.column) {
                Some((_, values)) => values,
                None => std::slice::from_ref(target.row.get(key.position)?.as_ref()?),
            };
            let shards = values.iter().map(|value| exact_shard(key.r#type, value, parameters));
            access.shards = access.shards.with(shards.collect::<Option<_>>()?);
            access.writes |= *writes;
        }
        (!access.shards.is_empty()).then_some(access)
    }
}

fn is_begin(text: &[u8]) -> bool {
    text.eq_ignore_ascii_case(b"begin")
}

/// The shard of a value, unless the server may convert the value first.
fn exact_shard(key: KeyType, value: &Value, parameters: &Parameters<'_>) -> Option<Shard> {
    let Datum { bytes, is_binary } = parameters.get(value)?;
    let declared = match value {
        Value::Parameter(number) => parameters.0.get(*number)?.r#type,
        Value::Literal(_) => 0,
    };
    let is_exact = match key {
        KeyType::Integer => matches!(declared, 0 | 20 | 21 | 23),
        KeyType::Text => matches!(declared, 0 | 25 | 1043) && bytes.is_ascii(),
        KeyType::Uuid => matches!(declared, 0 | 2950),
    };
    is_exact
        .then(|| if is_binary { key.shard_of_binary(bytes) } else { key.shard_of_text(bytes) })?
}
