//! The transient states of the state machine lane.

use super::MachineLane;
use crate::{
    integrity::comparison::Comparison,
    lanes::transient::{TransientState, TransientStates},
};

impl MachineLane {
    pub(in crate::lanes) fn add_transient_states(&self, states: &mut TransientStates) {
        let Self {
            me: _,
            incarnation: _,
            options: _,
            kv,
            table: _,
            read_ahead: _,
            prefetching: _,
            backlog: _,
            queries: _,
            readings,
            reading_size_bytes: _,
            reading_since: _,
            wanted: _,
            keep_from: _,
            uncheckpointed_from: _,
            pending_checkpoint_at,
            checkpoint_excess_bytes: _,
            checkpointed_upto: _,
            checkpoint_due: _,
            cache_expiry_due: _,
            failed: _,
            is_recorded: _,
            operation_counts: _,
            suspended,
            demand: _,
            comparison,
        } = self;
        let is_comparing = comparison.as_ref().is_some_and(Comparison::has_job);
        states.insert_if(TransientState::Applying, kv.is_applying());
        states.insert_if(TransientState::Expanding, kv.is_expanding());
        states.insert_if(TransientState::AwaitingFlush, kv.is_flush_overdue());
        states.insert_if(TransientState::Reading, !readings.is_empty());
        states.insert_if(TransientState::Checkpointing, pending_checkpoint_at.is_some());
        states.insert_if(TransientState::Comparing, is_comparing);
        states.insert_if(TransientState::Loading, suspended.is_loading);
    }
}
