//! Host-based access rules in the syntax of `pg_hba.conf`, which decide who can log in at the endpoints.
//!
//! **Layers:** `lexer` · `network` ← `rule` ← `rules` ← `comparison`

mod comparison;
mod lexer;
mod network;
mod rule;
mod rules;
#[cfg(test)]
mod tests;

pub use comparison::{UnenforcedRule, unenforced};
pub use rule::Client;
pub use rules::{Decision, InvalidRule, Rules};
