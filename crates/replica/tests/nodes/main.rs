//! The node among its peers: nodes that are stepped by hand, without journals and machines.

mod connections;
mod forwards;
mod greetings;
mod group;
mod leases;
mod members;
mod room;
mod stalls;
mod transfers;
mod versions;
