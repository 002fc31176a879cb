//! Reads the parameters of a Bind message that can be keys.

use bytes::Buf;
use synapsedb_pg::sql::targets::Value;

use crate::wire::messages::split_text;

/// The OIDs of the types of keys, and 0 for a type that the server infers.
const KEY_TYPES: [u32; 7] = [0, 20, 21, 23, 25, 1043, 2950];

/// The parameters of one execution; empty for a Query.
#[derive(Default)]
pub(crate) struct Parameters<'a>(Vec<Option<Datum<'a>>>);

/// A value as the client has sent it.
#[derive(Clone, Copy)]
pub(super) struct Datum<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) is_binary: bool,
}

impl<'a> Parameters<'a> {
    /// Takes the body of a Parse after its name, and the body of a Bind, which may be incomplete.
    pub(crate) fn of(parse: &[u8], bind: &'a [u8]) -> Self {
        let mut parameters = Self::default();
        parameters.read(parse, bind);
        parameters
    }

    pub(super) fn get<'v>(&'v self, value: &'v Value) -> Option<Datum<'v>> {
        match value {
            Value::Literal(bytes) => Some(Datum { bytes, is_binary: false }),
            Value::Parameter(number) => *self.0.get(*number)?,
        }
    }

    fn read(&mut self, parse: &[u8], bind: &'a [u8]) -> Option<()> {
        let (mut types, mut rest) =
            (split_text(parse)?.1.get(2..)?, split_text(split_text(bind)?.1)?.1);
        let count = usize::from(rest.try_get_u16().ok()?);
        let (mut formats, mut format) = (rest.split_off(..2 * count)?, 0);
        for _ in 0..rest.try_get_u16().ok()? {
            format = formats.try_get_u16().unwrap_or(format);
            let is_key = KEY_TYPES.contains(&types.try_get_u32().unwrap_or(0));
            let bytes = match usize::try_from(rest.try_get_i32().ok()?) {
                Ok(length) => Some(rest.split_off(..length)?),
                Err(_) => None,
            };
            self.0.push(
                bytes.filter(|_| is_key).map(|bytes| Datum { bytes, is_binary: format == 1 }),
            );
        }
        Some(())
    }
}
