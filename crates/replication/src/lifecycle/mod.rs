//! The life of this node's data: how its server is prepared, copied from another, checked, and given back.

pub(crate) mod bootstrap;
pub(crate) mod guard;
pub(crate) mod part;
pub mod seed;
pub mod upgrade;
