//! Withholds the ReadyForQuery that ends a transaction until all work that must precede it is done.

/// ReadyForQuery outside a transaction.
const READY: &[u8] = b"Z\0\0\0\x05I";

/// A condition that a ReadyForQuery waits for.
#[derive(Clone, Copy)]
pub(crate) enum Hold {
    /// The consistency token, the replication of changed commit scope defaults and database commands, and the release
    /// of advisory locks on the primary.
    Token,
    /// The announcement of DDL to the other routers.
    Ddl,
    /// The delay of flow control.
    Flow,
}

/// The holds on a session's withheld ReadyForQuery.
#[derive(Default)]
pub(crate) struct ReadyGate([bool; 3]);

impl ReadyGate {
    pub(crate) fn set(&mut self, hold: Hold, is_held: bool) {
        self.0[hold as usize] = is_held;
    }

    pub(crate) fn waits_for(&self, hold: Hold) -> bool {
        self.0[hold as usize]
    }

    pub(crate) fn is_held(&self) -> bool {
        self.0 != [false; 3]
    }

    /// Removes a hold, and sends the ReadyForQuery if that was the last one.
    pub(crate) fn release(&mut self, hold: Hold, out: &mut Vec<u8>) {
        if std::mem::take(&mut self.0[hold as usize]) && !self.is_held() {
            out.extend_from_slice(READY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ready_for_query_is_sent_once_after_the_last_hold_is_released() {
        for holds in [[Hold::Token, Hold::Ddl], [Hold::Ddl, Hold::Token]] {
            let (mut gate, mut out) = (ReadyGate::default(), Vec::new());
            holds.iter().for_each(|hold| gate.set(*hold, true));
            gate.release(holds[0], &mut out);
            assert!(out.is_empty());
            gate.release(holds[1], &mut out);
            gate.release(Hold::Flow, &mut out);
            assert_eq!(out, READY);
        }
    }
}
