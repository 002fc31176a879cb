//! Reads the parameters of a Bind message.

use bytes::{Buf, BufMut};
use synapsedb_cross_shard::Parameter;
use synapsedb_pg::sql::targets::Value;

use crate::wire::messages::split_text;

/// The OIDs of the types of keys, and 0 for a type that the server infers.
const KEY_TYPES: [u32; 7] = [0, 20, 21, 23, 25, 1043, 2950];

/// The parameters of one execution; empty for a Query.
#[derive(Default)]
pub(crate) struct Parameters<'a>(pub(crate) Vec<Parameter<'a>>);

/// A value as the client has sent it.
#[derive(Clone, Copy)]
pub(crate) struct Datum<'a> {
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

    pub(crate) fn get<'v>(&'v self, value: &'v Value) -> Option<Datum<'v>> {
        match value {
            Value::Literal(bytes) => Some(Datum { bytes, is_binary: false }),
            Value::Parameter(number) => {
                let parameter = self
                    .0
                    .get(*number)
                    .filter(|parameter| KEY_TYPES.contains(&parameter.r#type))?;
                Some(Datum { bytes: parameter.value?, is_binary: parameter.is_binary })
            }
        }
    }

    /// For the parameters with these numbers, the end of a Parse after its text and the end of a Bind after its names.
    pub(crate) fn encode(&self, numbers: &[usize]) -> (Vec<u8>, Vec<u8>) {
        let count = (numbers.len() as u16).to_be_bytes();
        let (mut types, mut formats, mut values) = (count.to_vec(), count.to_vec(), count.to_vec());
        for parameter in numbers.iter().filter_map(|number| self.0.get(number - 1)) {
            types.put_u32(parameter.r#type);
            formats.put_u16(parameter.is_binary.into());
            values.put_i32(parameter.value.map_or(-1, |value| value.len() as i32));
            values.put_slice(parameter.value.unwrap_or_default());
        }
        (types, [formats, values, vec![0; 2]].concat())
    }

    fn read(&mut self, parse: &[u8], bind: &'a [u8]) -> Option<()> {
        let (mut types, mut rest) =
            (split_text(parse)?.1.get(2..)?, split_text(split_text(bind)?.1)?.1);
        let count = usize::from(rest.try_get_u16().ok()?);
        let (mut formats, mut format) = (rest.split_off(..2 * count)?, 0);
        for _ in 0..rest.try_get_u16().ok()? {
            format = formats.try_get_u16().unwrap_or(format);
            let r#type = types.try_get_u32().unwrap_or(0);
            let value = match usize::try_from(rest.try_get_i32().ok()?) {
                Ok(length) => Some(rest.split_off(..length)?),
                Err(_) => None,
            };
            self.0.push(Parameter { r#type, is_binary: format == 1, value });
        }
        Some(())
    }
}
