//! Black-box tests of consensus: text scenarios, random runs with all invariants checked, and
//! forged peer messages.

#![cfg(test)]

mod bounds;
mod coordinated;
mod disk;
mod hints;
mod hostile;
mod inject;
mod interleavings;
mod joining;
mod liveness;
mod lost_tail;
mod members;
mod random;
mod read_lease;
mod reference;
mod scripts;
mod state_missing;
mod text;
mod world;
