//! The origin of a request to Raft.
//!
//! Raft treats a [`Ticket`] as an opaque number and returns it with the result. Only this module
//! knows how an origin is encoded in it. Flight recordings contain tickets, so the encoding must
//! not change.

use kvraft_base::Ticket;

/// The party that waits for the result of a request to Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Proposer {
    /// A client of this server.
    Client(Ticket),
    /// A peer's client. Forwarded requests are numbered from 0.
    Forwarded(u64),
    /// A batch of lease requests that needs confirmed leadership. Batches are numbered from 0.
    LeaseConfirmation(u64),
    /// A leader that transfers its leadership because it is degraded or has a lower priority.
    StepDown,
    /// The leader's own proposal to raise the `CORRUPT` alarm.
    Alarm,
    /// The leader's own proposal to change the request limits.
    Limits,
    /// The leader's own proposal to record the remaining TTLs of leases, or to expire them.
    Leases,
    /// The leader's own proposal to raise the cluster version.
    Version,
}

const FORWARDED_FIRST: u64 = 1 << 63;
const LEASE_CONFIRMATION_FIRST: u64 = 3 << 62;
const ALARM: u64 = u64::MAX - 8;
const STEP_DOWN: u64 = u64::MAX - 3;
const LIMITS: u64 = u64::MAX - 2;
const LEASES: u64 = u64::MAX - 1;
const VERSION: u64 = u64::MAX;

impl Proposer {
    pub(crate) fn ticket(self) -> Ticket {
        Ticket(match self {
            Self::Client(ticket) => ticket.0,
            Self::Forwarded(number) => FORWARDED_FIRST + number,
            Self::LeaseConfirmation(number) => LEASE_CONFIRMATION_FIRST + number,
            Self::StepDown => STEP_DOWN,
            Self::Alarm => ALARM,
            Self::Limits => LIMITS,
            Self::Leases => LEASES,
            Self::Version => VERSION,
        })
    }

    pub(crate) fn of(ticket: Ticket) -> Self {
        match ticket.0 {
            VERSION => Self::Version,
            LEASES => Self::Leases,
            LIMITS => Self::Limits,
            STEP_DOWN => Self::StepDown,
            ALARM => Self::Alarm,
            LEASE_CONFIRMATION_FIRST.. => {
                Self::LeaseConfirmation(ticket.0 - LEASE_CONFIRMATION_FIRST)
            }
            FORWARDED_FIRST.. => Self::Forwarded(ticket.0 - FORWARDED_FIRST),
            _ => Self::Client(ticket),
        }
    }
}

/// Returns the ticket of a process's first client request; the caller counts up from it. It differs
/// between incarnations, so that a late reply to an earlier one matches no request.
#[must_use]
pub fn first_client_ticket(incarnation: u64) -> Ticket {
    Ticket(1 + (incarnation >> 3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_keep_their_recorded_numbers() {
        for (proposer, number) in [
            (Proposer::Client(first_client_ticket(u64::MAX)), 1 << 61),
            (Proposer::Forwarded(0), 1 << 63),
            (Proposer::LeaseConfirmation(7), (3 << 62) + 7),
            (Proposer::StepDown, u64::MAX - 3),
            (Proposer::Limits, u64::MAX - 2),
            (Proposer::Leases, u64::MAX - 1),
            (Proposer::Version, u64::MAX),
        ] {
            assert_eq!(
                (proposer.ticket(), Proposer::of(Ticket(number))),
                (Ticket(number), proposer)
            );
        }
    }
}
