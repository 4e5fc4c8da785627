//! Tests of `Node` with its peers. The nodes are stepped manually, without real journals or state
//! machines.

mod connections;
mod forwards;
mod greetings;
mod leases;
mod members;
mod placement;
mod resends;
mod room;
mod stalls;
mod transfers;
mod versions;
