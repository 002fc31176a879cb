//! The effect of a startup packet on a server: the session's initial settings, which RESET restores, and the server's
//! response.

use std::rc::Rc;

use bytes::{BufMut as _, BytesMut};
use synapsedb_pg::wire::startup as wire;

use super::Servers;
use super::account::Account;
use super::settings::Settings;

/// The parameters of a startup packet: names and values.
pub(crate) type Parameters = Vec<(String, String)>;

/// What a startup packet comes to.
#[derive(Debug)]
pub(crate) struct Baseline {
    /// The packet's parameters.
    pub(crate) parameters: Parameters,
    /// The settings that they set, as the server understood them.
    pub(crate) settings: Rc<Settings>,
    /// What the server reports to such a session.
    pub(crate) reported: Rc<Settings>,
    /// What the server says to such a session as it begins: NoticeResponses, as they came.
    pub(crate) notices: Vec<u8>,
    /// Why such a session keeps one server connection for all its life.
    pub(crate) dedicated: Option<&'static str>,
}

impl Baseline {
    /// Of a packet that says nothing but who wants to go where: any client can be served by such a session.
    pub(crate) fn plain(servers: &Servers, account: &Account) -> Rc<Self> {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let none = servers.settings.intern(Settings::new());
        Rc::new(Self {
            parameters: vec![pair("user", &account.user), pair("database", &account.database)],
            settings: Rc::clone(&none),
            reported: none,
            notices: Vec::new(),
            dedicated: None,
        })
    }
    /// The messages that end a login.
    pub(crate) fn hello(&self, pid: u32, secret: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_slice(&self.notices);
        for (name, value) in self.reported.iter() {
            wire::parameter_status(&mut out, name, value);
        }
        wire::backend_key_data(&mut out, pid, secret);
        wire::ready_for_query(&mut out, b'I');
        out
    }
}
