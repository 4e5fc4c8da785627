//! Runs the adoption of an etcd cluster, with crashes and lost responses. Only the summaries of its
//! files are simulated.
//!
//! Invariants:
//! - etcd's files are replaced only once all voters have equal copies with every acknowledged write;
//! - such data is never refused, and all its members start once the faults end.

use kvraft_base::{MemberId, Prng, Reader, Writer};
use kvraft_kv::StateHeader;
use kvraft_replica::{
    PeerIdentity,
    startup::{
        Adoption, Conversion, DiskState, EtcdData, ListedMember, Missing, Outcome, Responses,
        RunningPeer, Settings, Startup,
    },
};

use super::{
    etcd_cluster::{EtcdCluster, is_corrupt},
    founders::decide,
    scene::{address_of, settings_of},
};
use crate::{wording::plain, world::CLUSTER};

/// The number of steps of each member with faults, and the number that suffices afterwards.
const ROUND_COUNTS: (usize, usize) = (6, 5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Process {
    Etcd,
    Down,
    Adopting,
    Refused,
    /// The server has replaced etcd's files, and runs with this founding id.
    Started(u64),
}

struct Trial {
    cluster: EtcdCluster,
    processes: Vec<Process>,
    /// Each member's durable copy.
    copies: Vec<Option<Conversion>>,
}

fn id_of(at: usize) -> MemberId {
    MemberId(at as u64 + 1)
}

/// Whether the founding id is nonzero, and changes with each part of the converted data.
fn has_distinct_founding_id(conversion: &Conversion) -> bool {
    let id = |it: &Conversion| StateHeader::founding_id(it.seed());
    let mut others = [(); 5].map(|()| conversion.clone());
    others[0].cluster.0 ^= 1;
    others[1].state.index ^= 1;
    others[2].state.checksum ^= 1;
    others[3].position.term.0 ^= 1;
    others[4].position.index.0 ^= 1;
    !others.iter().map(id).chain([0]).any(|other| other == id(conversion))
}

/// Returns whether the data was adopted.
pub(super) fn try_adoption(prng: &mut Prng) -> Result<bool, String> {
    let cluster = EtcdCluster::draw(prng);
    let count = cluster.data.len();
    let is_adoptable = cluster.is_adoptable();
    let mut trial =
        Trial { cluster, processes: vec![Process::Etcd; count], copies: vec![None; count] };
    let describe = |trial: &Trial, problem| {
        format!("{problem}: {}, {}", plain(&trial.processes), plain(&trial.cluster))
    };
    trial.force(prng).map_err(|problem| describe(&trial, problem))?;
    for round in 0..ROUND_COUNTS.0 + ROUND_COUNTS.1 {
        let mut fails = || round < ROUND_COUNTS.0 && prng.chance(1, 6);
        for at in 0..count {
            trial.step(at, &mut fails).map_err(|problem| describe(&trial, problem))?;
        }
    }
    let has_ended = match is_adoptable {
        true => trial.processes.iter().all(|it| matches!(it, Process::Started(_))),
        false => trial.processes.contains(&Process::Refused),
    };
    has_ended
        .then_some(is_adoptable)
        .ok_or_else(|| describe(&trial, "an adoption does not end".to_owned()))
}

impl Trial {
    fn query(&self, own: usize, fails: &mut dyn FnMut() -> bool) -> Responses {
        let mut responses = Responses::default();
        for (at, process) in self.processes.iter().enumerate().filter(|(at, _)| *at != own) {
            let address = address_of(id_of(at));
            match *process {
                _ if fails() => responses.silent.push(address),
                Process::Down | Process::Refused => responses.silent.push(address),
                Process::Etcd if fails() => responses.unidentified.push(address),
                Process::Etcd => responses.etcd.push(address),
                Process::Adopting => {
                    let mut writer = Writer::new();
                    self.cluster.data[at].encode(&mut writer);
                    let data = EtcdData::decode(&mut Reader::new(writer.finish()));
                    responses.adopting.push((address, data.expect("the summary is intact")));
                }
                Process::Started(founding) => {
                    let identity =
                        PeerIdentity { member: id_of(at), founding, ..Default::default() };
                    let members = ListedMember::all(&self.cluster.members);
                    responses.running.push(RunningPeer {
                        address,
                        cluster: CLUSTER,
                        identity,
                        members,
                    });
                }
            }
        }
        responses
    }

    fn decide(&self, at: usize, force_new_cluster: bool, responses: &Responses) -> Outcome {
        let settings = settings_of(id_of(at), self.copies.len());
        let settings = Settings { member_directory: true, force_new_cluster, ..settings };
        let disk = DiskState::Etcd(Box::new(self.cluster.data[at].clone()));
        decide(&mut Startup::new(settings, disk), responses)
    }

    /// Checks how the first member would start with `force-new-cluster`, while the others run etcd.
    fn force(&self, prng: &mut Prng) -> Result<(), String> {
        let own = &self.cluster.data[0];
        let responses = self.query(0, &mut || prng.chance(2, 3));
        let responds = |id: MemberId| {
            responses.etcd.iter().chain(&responses.unidentified).any(|it| *it == address_of(id))
        };
        let has_quorum = own.members.as_ref().is_some_and(|it| {
            it.voters().len() > 1
                && it.is_quorum(|id| responds(id) || own.ids.is_some_and(|it| it.1 == id))
        });
        let is_unsafe = has_quorum
            || own.has_v2_keys
            || own.has_corrupt_alarm
            || own.last_committed_request > 0;
        match self.decide(0, true, &responses) {
            Outcome::Refuse(_) if is_unsafe => Ok(()),
            Outcome::Adopt(Adoption::Convert(it))
                if !is_unsafe
                    && it.members.ids() == [id_of(0)].into()
                    && (it.state, it.position) == (own.state, own.reached) =>
            {
                Ok(())
            }
            outcome => Err(format!("a forced adoption decides on {}", plain(&outcome))),
        }
    }

    fn step(&mut self, at: usize, fails: &mut dyn FnMut() -> bool) -> Result<(), String> {
        self.processes[at] = match self.processes[at] {
            Process::Started(_) | Process::Refused => return Ok(()),
            Process::Etcd | Process::Down if fails() || fails() => return Ok(()),
            Process::Etcd | Process::Down => Process::Adopting,
            Process::Adopting if fails() => {
                self.cluster.data[at].is_contradicted = false;
                Process::Down
            }
            Process::Adopting => {
                let responses = self.query(at, fails);
                let outcome = self.decide(at, false, &responses);
                if !self.is_safe(at, &outcome, &responses) {
                    return Err(format!("member {} decides on {}", id_of(at), plain(&outcome)));
                }
                self.carry_out(at, outcome, fails())
            }
        };
        Ok(())
    }

    fn is_safe(&self, at: usize, outcome: &Outcome, responses: &Responses) -> bool {
        let Self { cluster, copies, .. } = self;
        let voter_count = cluster.members.voters().len();
        let has_started = !responses.running.is_empty();
        match (outcome, &copies[at]) {
            (Outcome::Adopt(Adoption::Commit), Some(own)) => {
                let contents =
                    |it: &Conversion| (it.cluster, it.state, it.position, it.members.clone());
                let is_covered = |it: &EtcdData| {
                    it.reached.term <= own.position.term && it.reached.index <= own.position.index
                };
                cluster.flaw.is_none()
                    && own.state.index >= cluster.acknowledged
                    && copies[..voter_count]
                        .iter()
                        .all(|it| it.as_ref().map(contents) == Some(contents(own)))
                    && cluster.data[..voter_count].iter().all(is_covered)
                    && (has_started
                        || (responses.etcd.is_empty() && responses.unidentified.is_empty()))
            }
            (Outcome::Adopt(Adoption::Convert(conversion)), _) => {
                let address = conversion.source.clone().unwrap_or_else(|| address_of(id_of(at)));
                let mut sources =
                    cluster.data.iter().enumerate().filter(|(_, it)| it.state == conversion.state);
                conversion.member == id_of(at)
                    && has_distinct_founding_id(conversion)
                    && sources.any(|(at, _)| address_of(id_of(at)) == address)
            }
            (Outcome::Adopt(Adoption::AsLearner(..)), _) => at >= voter_count && has_started,
            (Outcome::Refuse(_), _) => !cluster.is_adoptable(),
            (Outcome::Wait(Missing::Members(absent)), _) => {
                absent.first().is_some_and(|it| it.to_string().contains(&address_of(it.member.id)))
            }
            _ => false,
        }
    }

    fn carry_out(&mut self, at: usize, outcome: Outcome, fails: bool) -> Process {
        let data = &mut self.cluster.data[at];
        match outcome {
            Outcome::Adopt(Adoption::Convert(conversion)) => {
                data.is_contradicted =
                    !fails && is_corrupt(conversion.state) != is_corrupt(data.state);
                self.copies[at] = (!fails && !data.is_contradicted).then_some(*conversion);
                data.staged = self.copies[at].as_ref().map(Conversion::seed);
                Process::Adopting
            }
            Outcome::Adopt(_) => Process::Started(data.staged.map_or(0, StateHeader::founding_id)),
            Outcome::Refuse(_) => Process::Refused,
            _ => Process::Adopting,
        }
    }
}
