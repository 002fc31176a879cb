//! Makes `pg_terminate_backend` and `pg_cancel_backend` accept the process ID that the client received at login, and
//! skip the agent's connections. Tools signal all connections to a database, and only a superuser may signal those.

use synapsedb_pg::sql::signals;
use synapsedb_pg::sql::traits::Flags;

use super::Planner;
use crate::session::sql_text::without_comments;

const PROCESS_ID: &str = without_comments!(include_str!("signaled_process.sql"));

impl Planner<'_, '_> {
    /// Rewrites the arguments of these functions in a query string.
    pub(super) fn with_server_process_ids(&self, text: &[u8], traits: Flags) -> Option<Vec<u8>> {
        let places = traits.has(Flags::CALLS).then(|| signals::process_ids(text))?;
        if places.is_empty() || self.settings.reads_differently(traits) {
            return None;
        }
        let entry = &self.context.entry;
        let of_backend = entry.backend_key.get().and_then(|key| key.first_chunk());
        let pid = of_backend.map_or(entry.client.pid, |pid| u32::from_be_bytes(*pid));
        let expression = PROCESS_ID.replace("$2", &pid.to_string());
        let (before, after) = expression.split_once("$1")?;
        let mut rewritten = text.to_vec();
        for place in places.into_iter().rev() {
            rewritten.splice(place.end..place.end, after.bytes());
            rewritten.splice(place.start..place.start, before.bytes());
        }
        Some(rewritten)
    }
}
