//! The extended query protocol on the admin console. Commands have no parameters, so each message has one simple
//! response.

use std::collections::HashMap;

use bytes::{Buf as _, BufMut as _, BytesMut};
use synapsedb_pg::wire::startup as wire;

use super::command::Command;
use super::run::{self, Reply};
use super::table::{Formats, message};
use super::{Console, show};
use crate::metrics::EndedBy;
use crate::wire::messages::{Failure, violation};

/// The maximum number of named statements, and of named portals, per session.
const NAMES_MAX: usize = 100;

/// The prepared statements and portals of a console session.
#[derive(Default)]
pub(crate) struct ExtendedState {
    statements: HashMap<String, Command>,
    portals: HashMap<String, (Command, Formats)>,
    /// An error was sent, so all messages up to the next Sync are skipped.
    skipping: bool,
}

/// Reads a NUL-terminated string.
fn string(body: &mut &[u8]) -> Result<String, Failure> {
    let end = body.iter().position(|&byte| byte == 0);
    let end = end.ok_or_else(|| violation("invalid string in message".to_owned()))?;
    let text = String::from_utf8_lossy(&body[..end]).into_owned();
    body.advance(end + 1);
    Ok(text)
}

fn codes(body: &mut &[u8]) -> Result<Vec<u16>, Failure> {
    let cut = |_| violation("insufficient data left in message".to_owned());
    let count = body.try_get_u16().map_err(cut)?;
    (0..count).map(|_| body.try_get_u16().map_err(cut)).collect()
}

impl Console {
    /// Responds to a message of the extended protocol.
    pub(crate) async fn extended_message(
        &mut self,
        tag: u8,
        body: &[u8],
        out: &mut BytesMut,
    ) -> Result<(), run::SessionEnd> {
        if tag == b'S' {
            self.extended.skipping = false;
            self.extended.portals.clear();
            wire::ready_for_query(out, b'I');
            return Ok(());
        }
        if self.extended.skipping || tag == b'H' {
            return Ok(());
        }
        let mut body = body;
        let outcome = match tag {
            b'P' => self.extended.parse(&mut body, out),
            b'B' => self.extended.bind(&mut body, out),
            b'C' => self.extended.close(&mut body, out),
            b'D' => self.describe(&mut body, out).await,
            b'E' => match string(&mut body).and_then(|name| self.extended.portal(&name)) {
                Ok((command, formats)) => {
                    let reply = self.carry_out_parsed(command).await?;
                    reply.map(|reply| reply.put(false, &formats, out))
                }
                Err(failure) => Err(failure),
            },
            other => {
                let failure = violation(format!("invalid frontend message type {other}"));
                return Err((EndedBy::Client, Some(failure)));
            }
        };
        if let Err(failure) = outcome {
            out.extend_from_slice(&failure.error());
            self.extended.skipping = true;
        }
        Ok(())
    }

    async fn describe(&mut self, body: &mut &[u8], out: &mut BytesMut) -> Result<(), Failure> {
        let kind = body.try_get_u8().unwrap_or_default();
        let name = string(body)?;
        let (command, formats) = if kind == b'S' {
            message(out, b't', |out| out.put_u16(0));
            (self.extended.statement(&name)?, Formats::default())
        } else {
            self.extended.portal(&name)?
        };
        if let Command::Show(what) = command
            && let Reply::Table(table) = show::show(&self.overview, &self.worker, what).await
        {
            table.describe(&formats, out);
        } else {
            message(out, b'n', |_| ());
        }
        Ok(())
    }
}

impl ExtendedState {
    fn statement(&self, name: &str) -> Result<Command, Failure> {
        let found = self.statements.get(name).cloned();
        found.ok_or_else(|| {
            Failure::new("26000", format!("prepared statement \"{name}\" does not exist"), "")
        })
    }

    fn portal(&self, name: &str) -> Result<(Command, Formats), Failure> {
        let found = self.portals.get(name).cloned();
        found.ok_or_else(|| Failure::new("34000", format!("portal \"{name}\" does not exist"), ""))
    }

    fn parse(&mut self, body: &mut &[u8], out: &mut BytesMut) -> Result<(), Failure> {
        let name = string(body)?;
        let command = run::parse(&string(body)?)?;
        if self.statements.len() >= NAMES_MAX {
            let message = format!("the console keeps at most {NAMES_MAX} prepared statements");
            return Err(Failure::new("54000", message, ""));
        }
        self.statements.insert(name, command);
        message(out, b'1', |_| ());
        Ok(())
    }

    fn bind(&mut self, body: &mut &[u8], out: &mut BytesMut) -> Result<(), Failure> {
        let (portal, name) = (string(body)?, string(body)?);
        let command = self.statement(&name)?;
        codes(body)?;
        if body.try_get_u16() != Ok(0) {
            let message = "the console's commands take no parameters".to_owned();
            return Err(Failure::new("0A000", message, ""));
        }
        let formats = Formats::new(codes(body)?);
        if self.portals.len() >= NAMES_MAX {
            return Err(Failure::new(
                "54000",
                format!("the console keeps at most {NAMES_MAX} portals"),
                "",
            ));
        }
        self.portals.insert(portal, (command, formats));
        message(out, b'2', |_| ());
        Ok(())
    }

    fn close(&mut self, body: &mut &[u8], out: &mut BytesMut) -> Result<(), Failure> {
        let kind = body.try_get_u8().unwrap_or_default();
        let name = string(body)?;
        if kind == b'S' {
            self.statements.remove(&name);
        } else {
            self.portals.remove(&name);
        }
        message(out, b'3', |_| ());
        Ok(())
    }
}
