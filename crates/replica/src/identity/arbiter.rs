//! Decides which process acts as a member when several claim its id, such as a server and a started
//! copy of its data directory.
//!
//! Each server has one [`Arbiter`] per peer. The accepted process is the *holder*. For a claim by
//! any other process, the transport probes the member's addresses in order: the listed ones, the
//! holder's, those that the claimant advertises, and the source of its connection. Start times play
//! no part.
//!
//! 1. Only the first process that responds can be accepted. Any other claimant is a duplicate.
//! 2. It is accepted at once at the holder's address, or at a listed address that precedes it.
//! 3. Elsewhere it may be a moved server or a copy. It is accepted once the holder and the earlier
//!    addresses have been absent for a grace period, which outlasts a restart.
//! 4. A process with the settings of another server is never accepted at an unlisted address.
//!
//! The address decides because a copy has the same data as its original, and usually the later
//! start. The cost is a probe of each restarted server, and a delay for a move without
//! `kvraft member update`.
//!
//! Invariant: only the holder exchanges frames with this server, or advertises addresses to it.
//!
//! Limits: after the grace period, a copy of a stopped or unreachable server passes for a moved
//! one.

use std::time::Duration;

use kvraft_base::Instant;

#[cfg(test)]
mod tests;

/// The result of probing one of a member's addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occupant {
    /// No process of this member is reachable there.
    Absent,
    /// The port accepts connections but does not respond, as that of a starting or paused server.
    Unresponsive,
    /// A process of this member responds, with this incarnation.
    Process(u64),
}

/// A process's claim to a member id, and the evidence about it.
#[derive(Clone, Copy, Debug)]
pub struct Claim<'a> {
    /// The claimant's incarnation.
    pub incarnation: u64,
    /// See [`PeerIdentity::is_standalone`](crate::PeerIdentity::is_standalone).
    pub is_standalone: bool,
    /// The member's addresses in the membership, followed by those in this server's settings.
    pub listed: &'a [String],
    /// The results for [`Arbiter::addresses_to_probe`], up to the first process.
    pub probes: &'a [(String, Occupant)],
    /// Whether the holder has a control connection with this server.
    pub is_holder_connected: bool,
}

/// The reason why a claim is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClaimError {
    /// Another process takes precedence, so the claimant must exit.
    #[error("another process runs as this member")]
    Duplicate {
        /// The other process's incarnation.
        incarnation: u64,
    },
    /// The claimant responds at none of the addresses.
    #[error("it does not respond at any listed or advertised peer address")]
    Unreachable,
    /// The member's previous process may still run, or return.
    #[error(
        "it is not at the member's registered peer address, where the original may still run. If \
         it has moved, register its address with 'kvraft member update'"
    )]
    OriginalMayRun,
    /// The claimant has the settings of another server.
    #[error(
        "it has another name and peer address, and lists no other member, so it may be a copy. If \
         it has moved, register its address with 'kvraft member update'. To run a copy as a \
         separate cluster, use 'kvraft export' and 'kvraft restore'"
    )]
    Standalone,
}

/// Tracks which process acts as one member.
#[derive(Clone, Debug)]
pub struct Arbiter {
    grace: Duration,
    holder: Option<u64>,
    /// The address at which the holder has responded, if known.
    address: Option<String>,
    /// The claimant under rule 3, and the start of its grace period. Two such claimants restart
    /// each other's period, so neither is accepted.
    waiting: Option<(u64, Instant)>,
}

impl Arbiter {
    /// Creates an arbiter without a holder.
    #[must_use]
    pub fn new(grace: Duration) -> Self {
        Self { grace, holder: None, address: None, waiting: None }
    }

    /// The incarnation of the accepted process.
    #[must_use]
    pub fn holder(&self) -> Option<u64> {
        self.holder
    }

    /// The address at which the holder has responded, if known.
    #[must_use]
    pub fn holder_address(&self) -> Option<&str> {
        self.address.as_deref()
    }

    /// The addresses to probe for a claimant that advertises `advertised`, in order of precedence.
    #[must_use]
    pub fn addresses_to_probe(&self, listed: &[String], advertised: &[String]) -> Vec<String> {
        let mut addresses = Vec::new();
        for address in listed.iter().chain(&self.address).chain(advertised) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        addresses
    }

    /// Makes the claimant the holder, unless its claim is rejected.
    ///
    /// # Errors
    /// [`ClaimError`]. The holder is then unchanged.
    pub fn decide(&mut self, now: Instant, claim: &Claim<'_>) -> Result<(), ClaimError> {
        let first = first_process(claim.probes);
        let address = first.filter(|it| it.1 == claim.incarnation).map(|it| it.0.to_owned());
        if self.holder == Some(claim.incarnation) {
            self.address = address.or_else(|| self.address.take());
            return Ok(());
        }
        // Only `check_address` puts this back, so any other outcome restarts the grace period.
        let waiting = self.waiting.take();
        match (first, &address) {
            (_, Some(address)) => self.check_address(now, claim, address, waiting)?,
            (Some((_, incarnation)), _) => return Err(ClaimError::Duplicate { incarnation }),
            (None, _) => return Err(ClaimError::Unreachable),
        }
        self.holder = Some(claim.incarnation);
        self.address = address;
        Ok(())
    }

    /// Applies rules 2 to 4 to a claimant that is the first to respond, at `address`.
    fn check_address(
        &mut self,
        now: Instant,
        claim: &Claim<'_>,
        address: &str,
        waiting: Option<(u64, Instant)>,
    ) -> Result<(), ClaimError> {
        // A member that this server's configuration lacks has no listed address to prefer.
        let is_first_contact = claim.listed.is_empty() && self.holder.is_none();
        if is_first_contact
            || self.address.as_deref() == Some(address)
            || self.precedes_holder(claim.listed, Some(address))
        {
            return Ok(());
        }
        if claim.is_standalone && !claim.listed.iter().any(|it| it == address) {
            return Err(ClaimError::Standalone);
        }
        // An unresponsive process may be the original, which is only paused.
        if claim.is_holder_connected || claim.probes.iter().any(|it| it.1 == Occupant::Unresponsive)
        {
            return Err(ClaimError::OriginalMayRun);
        }
        let since = waiting.filter(|it| it.0 == claim.incarnation).map_or(now, |it| it.1);
        if now < since + self.grace {
            self.waiting = Some((claim.incarnation, since));
            return Err(ClaimError::OriginalMayRun);
        }
        Ok(())
    }

    /// Whether `address` is listed, and earlier than the holder's address if that is listed too.
    fn precedes_holder(&self, listed: &[String], address: Option<&str>) -> bool {
        let rank = |address| {
            listed.iter().position(|it| Some(it.as_str()) == address).unwrap_or(usize::MAX)
        };
        rank(address) < rank(self.address.as_deref())
    }
}

/// The address and incarnation of the first process that has responded.
fn first_process(probes: &[(String, Occupant)]) -> Option<(&str, u64)> {
    probes.iter().find_map(|(address, occupant)| match occupant {
        Occupant::Process(incarnation) => Some((address.as_str(), *incarnation)),
        Occupant::Absent | Occupant::Unresponsive => None,
    })
}
