//! Tracks how often each transaction shape occurs, and which shapes have an apply procedure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::procedure::{Procedure, TransactionShape};

/// How often a shape must occur before it gets a procedure.
const SEEN_MIN: u32 = 20;
/// The most procedures of an apply worker. At the limit, all are dropped, and re-created for shapes that still occur.
const PROCEDURES_MAX: usize = 64;
/// The least time that procedures are kept. A workload with more shapes would otherwise create procedures all the time.
const PROCEDURES_KEPT: Duration = Duration::from_secs(60);
/// How many shapes are tracked. At the limit, the shapes without a procedure are counted from zero.
const SHAPES_MAX: usize = 4096;

/// The procedures of an apply worker, by transaction shape.
#[derive(Default)]
pub(super) struct ProcedureCache {
    shapes: HashMap<TransactionShape, ShapeState>,
    created: usize,
    /// When the first procedure was created.
    since: Option<Instant>,
}

/// The result of [`ProcedureCache::look_up`].
pub(super) enum ProcedureLookup {
    /// The shape has this procedure.
    Hit(Arc<Procedure>),
    /// The shape has no procedure, and does not get one now.
    Miss,
    /// The shape is due for a procedure, which gets this number.
    Create(usize),
    /// The shape is due for a procedure, but the cache is full and old enough to be cleared.
    Clear,
}

/// Whether a shape has a procedure.
enum ShapeState {
    /// The shape has no procedure yet, and has occurred this many times.
    Counting(u32),
    /// The shape's procedure.
    Procedure(Arc<Procedure>),
    /// The shape cannot have a procedure, so its transactions are sent as statements.
    Unsuitable,
}

impl ProcedureCache {
    /// Looks up the procedure for a shape, and counts the occurrence if there is none.
    pub(super) fn look_up(&mut self, shape: &TransactionShape) -> ProcedureLookup {
        match self.shapes.get_mut(shape) {
            Some(ShapeState::Procedure(procedure)) => {
                return ProcedureLookup::Hit(procedure.clone());
            }
            Some(ShapeState::Unsuitable) => return ProcedureLookup::Miss,
            Some(ShapeState::Counting(times)) if *times >= SEEN_MIN => {}
            Some(ShapeState::Counting(times)) => {
                *times += 1;
                return ProcedureLookup::Miss;
            }
            None => {
                if self.shapes.len() >= SHAPES_MAX {
                    self.shapes.retain(|_, state| matches!(state, ShapeState::Procedure(_)));
                }
                self.shapes.insert(shape.clone(), ShapeState::Counting(1));
                return ProcedureLookup::Miss;
            }
        }
        if self.created < PROCEDURES_MAX {
            ProcedureLookup::Create(self.created)
        } else if self.since.is_some_and(|since| since.elapsed() >= PROCEDURES_KEPT) {
            ProcedureLookup::Clear
        } else {
            ProcedureLookup::Miss
        }
    }

    /// Records the procedure that was created for a shape.
    pub(super) fn insert(&mut self, shape: TransactionShape, procedure: Arc<Procedure>) {
        self.created += 1;
        self.since.get_or_insert_with(Instant::now);
        self.shapes.insert(shape, ShapeState::Procedure(procedure));
    }

    /// Records that a shape cannot have a procedure.
    pub(super) fn mark_unsuitable(&mut self, shape: TransactionShape) {
        self.shapes.insert(shape, ShapeState::Unsuitable);
    }

    /// Evicts the procedures whose `CALL` statements could not be prepared. Their shapes are counted from zero.
    pub(super) fn evict_calls(&mut self, statements: &[String]) {
        self.shapes.retain(|_, state| match state {
            ShapeState::Procedure(procedure) => !statements.contains(&procedure.call),
            ShapeState::Counting(_) | ShapeState::Unsuitable => true,
        });
    }
}
