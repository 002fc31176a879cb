//! The life of this node's data: how its server is prepared, copied from another, checked, and given back.

pub(crate) mod bootstrap;
pub(crate) mod guard;
pub(crate) mod part;
pub(crate) mod seed;
pub(crate) mod upgrade;
