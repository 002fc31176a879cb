//! Small models of the protocols between shard owners. Each is checked in every order of its events, and is shown to
//! fail with each shortcut that the agent avoids. A protocol change needs the same change here.

mod cut;
mod explore;
mod lease;
mod round;
