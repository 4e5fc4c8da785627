//! Names of earlier releases, kept for compatibility.
//!
//! Enums are re-exported, because variants cannot be imported through a type alias. A re-export
//! cannot be deprecated.

use kvraft_history::{Call, Model};

use crate::stage::{BrokenRule, ClientCall, DrawOptions, Report, check_linearizable};

/// The former name of [`MemberChange`](crate::MemberChange).
pub use crate::plan::MemberChange as Wish;
/// The former name of [`MemberChoice`](crate::MemberChoice).
pub use crate::plan::MemberChoice as Whom;
/// The former name of [`Input`](crate::stage::Input).
pub use crate::stage::Input as Heard;

/// The former name of [`DrawOptions`].
#[deprecated(note = "it is called `DrawOptions` now")]
pub type Casting = DrawOptions;

/// The former name of [`Report`].
#[deprecated(note = "it is called `Report` now")]
pub type Played<S> = Report<S>;

/// The former name of [`BrokenRule`].
#[deprecated(note = "it is called `BrokenRule` now")]
pub type Broken = BrokenRule;

/// The former name of [`ClientCall`].
#[doc(hidden)]
#[deprecated(note = "it is called `ClientCall` now")]
pub type Asked<S> = ClientCall<S>;

/// The former name of [`check_linearizable`].
#[doc(hidden)]
#[deprecated(note = "it is called `check_linearizable` now")]
pub fn judge_linear<M: Model>(
    model: &M,
    calls: &[Call<M::Op>],
    step_count_max: u64,
) -> Result<(), BrokenRule> {
    check_linearizable(model, calls, step_count_max)
}
