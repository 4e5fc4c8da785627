//! Client histories and their linearizability checkers. No IO.
//!
//! - `history`: the requests and responses of clients, and their text form;
//! - `models`: sequential specifications of the store;
//! - `witness`: checks the order that the servers report, in one pass;
//! - `linear`: searches for a valid order, without trusting the servers;
//! - `judge`: runs all checks on one history;
//! - `explain`: describes a stale read in one sentence.

#![warn(missing_docs)]

mod explain;
mod history;
mod judge;
mod linear;
mod models;
mod witness;

pub use explain::{Explanation, explain};
pub use history::*;
pub use judge::{Judgement, Searched, describe_violation, judge, search};
pub use linear::{Call, LinearVerdict, Model, check_linear};
pub use models::{PastModel, PastState, StoreModel, StoreState};
pub use witness::{Place, Role, WitnessViolation, Witnessed, check_witness};
