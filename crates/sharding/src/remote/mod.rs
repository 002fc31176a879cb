//! Runs parts of a local backend's statement on the nodes that store its shards.
//!
//! The backend connects to the socket of its `ticket` and speaks the protocol of `backend`. The agent passes the
//! request over a `link` to a `session` on each other node, and streams the rows back.
//!
//! **Layers:** `protocol` · `socket` · `cut` ←
//! `session` · `backend` ← `link` ← `sources` ← `export` · `trial` ← `ticket`

mod backend;
mod cut;
pub(crate) mod export;
mod link;
mod protocol;
mod session;
mod socket;
mod sources;
pub(crate) mod ticket;
mod trial;
