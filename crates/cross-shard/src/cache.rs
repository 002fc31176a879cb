//! Keeps the analyses of recent statements for all sessions of a thread.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::{Arc, Weak};

use synapsedb_core::shard::schema::Schema;
use synapsedb_pg::sql::traits::contains;

use crate::analysis::{Analysis, Needs};
use crate::encoding::Encoding;
use crate::parameters::{Parameter, Parameters};
use crate::refusal::Refusal;

/// The approximate size at which the cache is emptied.
const BYTES_MAX: usize = 4 << 20;
/// The approximate size of an analysis without its texts.
const ENTRY_BYTES: usize = 2 << 10;
/// The size limit of a statement that becomes a template. Longer statements are rarely repeated with other constants.
const TEMPLATE_BYTES_MAX: usize = 8 << 10;

type Analyzed = Result<Rc<Analysis>, Refusal>;
/// The reference keeps the address of the schema from being reused.
type Entries = (Weak<Schema>, HashMap<Vec<u8>, Analyzed>);

/// The analyses by catalog, encoding and text.
#[derive(Default)]
pub struct Cache {
    known: HashMap<(usize, Encoding), Entries>,
    bytes: usize,
}

impl Cache {
    /// The result of [`Analysis::of`].
    ///
    /// # Errors
    /// The statement is not supported.
    pub fn exact(
        &mut self,
        schema: &Arc<Schema>,
        statement: &[u8],
        encoding: Encoding,
    ) -> Analyzed {
        if self.bytes > BYTES_MAX {
            *self = Self::default();
        }
        let entry = self.known.entry((Arc::as_ptr(schema).addr(), encoding));
        let (_, known) = entry.or_insert_with(|| (Arc::downgrade(schema), HashMap::new()));
        if let Some(analyzed) = known.get(statement) {
            return analyzed.clone();
        }
        self.bytes += ENTRY_BYTES + 3 * statement.len();
        let analyzed = Analysis::of(schema, statement, encoding).map(Rc::new);
        known.entry(statement.to_vec()).or_insert(analyzed).clone()
    }

    /// The shards that a statement needs, and its analysis, which may be shared with statements that differ only in
    /// their constants.
    ///
    /// # Errors
    /// The statement is not supported.
    pub fn outline(
        &mut self,
        schema: &Arc<Schema>,
        statement: &[u8],
        encoding: Encoding,
        parameters: &Parameters<'_>,
    ) -> Result<(Rc<Analysis>, Needs), Refusal> {
        if let Some((text, constants)) = template(statement)
            && let Ok(analysis) = self.exact(schema, &text, encoding)
            && analysis.is_query
        {
            let needs = analysis.needs(&constants);
            if needs.read.with(needs.written).len() <= 1 {
                return Ok((analysis, needs));
            }
        }
        let analysis = self.exact(schema, statement, encoding)?;
        let needs = analysis.needs(parameters);
        Ok((analysis, needs))
    }
}

/// Whether a text may have parameters or dollar quoting.
fn has_unquoted_dollar(statement: &[u8]) -> bool {
    let mut bytes = statement.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'$' => return true,
            b'\'' | b'"' => _ = bytes.find(|other| *other == byte),
            _ => {}
        }
    }
    false
}

/// Replaces integers and strings with parameters. `None` if the text has anything that needs a real lexer.
fn template(statement: &[u8]) -> Option<(Vec<u8>, Vec<Parameter<'_>>)> {
    let (mut text, mut constants) = (Vec::new(), Vec::new());
    let mut rest = Some(statement)
        .filter(|it| it.len() <= TEMPLATE_BYTES_MAX && !has_unquoted_dollar(it))
        .filter(|it| !it.contains(&b'\\') && it.is_ascii())?;
    // The argument of setval() names its sequence.
    (!contains(statement, b"setval")).then_some(())?;
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"_.".contains(byte);
    while let [first, tail @ ..] = rest {
        let length = match (first, tail.first()) {
            (b'-', Some(b'-')) | (b'/', Some(b'*')) => return None,
            (b'\'' | b'"', _) => tail.iter().position(|byte| byte == first)? + 2,
            _ => rest.iter().take_while(|byte| is_word(byte)).count().max(1),
        };
        let token = rest.split_off(..length)?;
        let (r#type, value) = match (first, text.trim_ascii_end().last()) {
            (b'\'', Some(b'=' | b'(' | b',')) if !rest.starts_with(b"'") => {
                (0, &token[1..length - 1])
            }
            _ if token.iter().all(u8::is_ascii_digit) => (20, token),
            _ => {
                text.extend_from_slice(token);
                continue;
            }
        };
        constants.push(Parameter { r#type, is_binary: false, value: Some(value) });
        text.extend_from_slice(format!("${} ", constants.len()).as_bytes());
    }
    Some((text, constants))
}
