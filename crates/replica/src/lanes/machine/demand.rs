//! Reports the state's [`DiskDemand`] to the node, and measures the keys for it on request.

use kvraft_base::Damage;
use kvraft_kv::{DiskDemand, WorkBudget};

use super::MachineLane;
use crate::messages::{LaneOutput, NodeIn};

#[derive(Debug, Default)]
pub(super) struct DemandReport {
    /// The demand that the node has.
    sent: DiskDemand,
    pub(super) is_measuring: bool,
}

impl DemandReport {
    pub(super) fn new(sent: DiskDemand) -> Self {
        Self { sent, is_measuring: false }
    }
}

impl MachineLane {
    /// Measures a slice of the keys if that was requested, and reports a change of the demand.
    pub(super) fn report_demand(&mut self, out: &mut Vec<LaneOutput>) -> Result<(), Damage> {
        if self.demand.is_measuring {
            let mut budget = WorkBudget::of_bytes(self.reading_size_bytes);
            self.demand.is_measuring = !self.kv.measure_keys(&self.table, &mut budget)?;
        }
        let demand = self.kv.disk_demand();
        if std::mem::replace(&mut self.demand.sent, demand) != demand {
            out.push(LaneOutput::Node(NodeIn::Demand(demand)));
        }
        Ok(())
    }
}
