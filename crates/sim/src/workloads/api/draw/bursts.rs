//! Draws the `burst` lines: every kind of request, on a few keys and in random order.

use std::time::Duration;

use super::{Kind, Requests};
use crate::{
    plan::{
        FaultKind,
        directive::{ApiRequest, Burst, Prolong},
    },
    types::{Draft, RequestKind},
};

/// The number of requests that change one key and one lease, in addition to one of each kind.
const CHAIN_LENGTH: u32 = 7;

const KEY_COUNT: u64 = 3;

impl Requests<'_> {
    /// Draws one burst for each `prolong` line.
    pub(super) fn draw_bursts(&mut self, draft: &mut Draft) {
        let count = draft.all::<Prolong>().count() as u64;
        self.kinds.extend([Kind::Lease, Kind::Compact]);
        for number in 1..=count {
            self.focus = (0..KEY_COUNT).map(|_| self.prng.below(self.key_count)).collect();
            let span = draft.config.election_timeout / self.prng.one_of(&[2, 8, 32]);
            for &kind in RequestKind::ALL {
                self.number += 1;
                let Some(request) = self.request_of(kind, draft) else { continue };
                let delay = self.prng.duration(Duration::ZERO, span);
                let user = self.prng.one_of(&["u0", "u1", "root", "root"]);
                draft.add(Burst { number, delay, request: ApiRequest::new(user, request) });
            }
            for (place, request) in (0..).zip(self.chain()) {
                let delay = span / 4 * place / CHAIN_LENGTH;
                let is_for_lease = !request.starts_with("put") && !request.starts_with("delete");
                let user =
                    if is_for_lease { self.prng.one_of(&["root", "u0", "u1"]) } else { "root" };
                draft.add(Burst { number, delay, request: ApiRequest::new(user, request) });
            }
        }
    }

    /// Requests that depend on each other, which independent draws rarely do within one state.
    fn chain(&mut self) -> Vec<String> {
        let key = self.key();
        let lease = self.lease();
        let mut requests = vec![format!("grant {lease} 3")];
        for _ in 1..CHAIN_LENGTH {
            self.number += 1;
            requests.push(match self.prng.below(10) {
                0..=2 => format!("put {key} {} lease={lease}", self.value()),
                3 | 4 => format!("put {key} {} prev-kv", self.value()),
                5 => format!("delete {key}"),
                6 => format!("revoke {lease}"),
                // The users have different permissions for these two keys.
                7 => {
                    format!("txn then put /b/0000 v lease={lease} put /c v lease={lease} else end")
                }
                8 => format!("keep-alive {lease}"),
                _ => format!("lease-keys {lease}"),
            });
        }
        requests
    }

    /// Returns `None` if this burst omits the kind. Most omit those that end or prevent states.
    fn request_of(&mut self, kind: RequestKind, draft: &Draft) -> Option<String> {
        use RequestKind as R;
        let is_rare = self.prng.chance(1, 4);
        Some(match kind {
            R::Put => self.put(),
            R::Delete if is_rare => {
                format!("within {} {}", self.prng.below(4_000), self.deletion())
            }
            R::Delete => self.deletion(),
            R::Txn => self.txn(0),
            R::Compact if self.prng.chance(1, 2) => format!("compact {}", self.back()),
            // The model does not limit the size of a session's results.
            R::Session if draft.data_bytes == 0 && self.prng.chance(1, 2) => self.session_request(),
            R::Session => "open-session".to_owned(),
            R::Grant => format!("grant {} {}", self.lease(), self.prng.between(1, 3)),
            R::Revoke if self.prng.chance(1, 2) => format!("revoke {}", self.lease()),
            R::Alarm => "disarm nospace".to_owned(),
            R::Quota if self.has(Kind::Quota) => self.quota(),
            R::Quota => format!("quota /a/ {}", if is_rare { "100000000" } else { "none" }),
            R::Get => self.get(),
            R::StaleGet => self.get() + " serializable",
            R::Page if is_rare => self.scan(),
            R::Page => format!("stream {} limit=20", self.range()),
            R::ReadTxn => {
                format!("txn{} then {} else {} end", self.compare(), self.get(), self.get())
            }
            R::Hash if is_rare => "hash-all".to_owned(),
            R::Hash => format!("hash {}", self.back()),
            R::Metadata if is_rare => self.prng.one_of(&["leases", "quotas", "users"]).to_owned(),
            R::Metadata => format!("lease-keys {}", self.lease()),
            R::Access => format!("may-watch {}", self.range()),
            R::KeepAlive => format!("keep-alive {}", self.lease()),
            R::TimeToLive => format!("time-to-live {}", self.lease()),
            R::Change => "demote-unknown".to_owned(),
            R::Transfer if is_rare && draft.allows(FaultKind::Transfer) => "transfer".to_owned(),
            R::Defragment if is_rare => "defragment".to_owned(),
            R::Compact | R::Revoke | R::Transfer | R::Defragment => {
                return None;
            }
            // The administrator and the watchers send these.
            R::Auth | R::Watch => return None,
        })
    }
}
