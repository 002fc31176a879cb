//! Spools a writer's settings only if a row follows them and they differ from the transaction's previous ones.

use bytes::Bytes;

/// The messages with the writer's settings in the open transaction.
#[derive(Default)]
pub(super) struct SettingsMessages {
    latest: Bytes,
    spooled: Bytes,
}

impl SettingsMessages {
    /// Records the content of a message.
    pub(super) fn receive(&mut self, content: &[u8]) {
        self.latest = Bytes::copy_from_slice(content);
    }

    /// The message that must precede the next row, if any.
    pub(super) fn take_due(&mut self) -> Option<Vec<u8>> {
        let latest = std::mem::take(&mut self.latest);
        (!latest.is_empty() && latest != self.spooled).then(|| {
            self.spooled = latest;
            synapsedb_pg::pgoutput::logical_message(
                synapsedb_replica::writer_settings::PREFIX,
                &self.spooled,
            )
        })
    }
}
