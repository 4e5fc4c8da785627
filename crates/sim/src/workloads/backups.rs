//! Backups of running servers during the fault phase: slow downloads of snapshots, and the polls of
//! a continuous backup for users, roles and leases.

use std::time::Duration;

use kvraft_base::{Index, Instant, MemberId, Prng};
use kvraft_kv::{Answer, MetadataContent, MetadataUpdate, Query};
use kvraft_replica::{LaneIn, MachineIn, Outcome};

use super::root_call;
use crate::{
    checks::{Downloading, Mirrored},
    plan::directive::Backup,
    types::Draft,
    world::{Actor, CallRequest, Draw, LANE_DELAY, Registration, Stage, TICK, World},
};

pub(super) const REGISTRATION: Registration = Registration {
    create: |world| {
        let lines: Vec<Backup> = world.plan.all().copied().collect();
        (!lines.is_empty())
            .then(|| Box::new(Backups { lines, prng: world.root.fork("online backups") }) as _)
    },
    draw: Some(Draw::of::<Backup>(draw)),
};

fn draw(draft: &mut Draft, prng: &mut Prng) {
    if prng.chance(1, if draft.config.accounts { 2 } else { 6 }) {
        let interval = draft.config.election_timeout * prng.one_of(&[1, 3]);
        draft.add(Backup::Metadata { interval });
    }
    // Restoring much data takes long.
    if draft.data_bytes == 0 && prng.chance(1, 3) {
        let end = draft.config.faults_until;
        let mut time = || prng.duration(end / 10, end / 2);
        draft.add(Backup::Snapshot { at: time(), takes: time() });
    }
}

struct Backups {
    lines: Vec<Backup>,
    prng: Prng,
}

impl Actor for Backups {
    fn start(&mut self, world: &mut World) {
        for line in &self.lines {
            match *line {
                Backup::Snapshot { at, takes } => {
                    world.later(at, move |it: &mut Self, world| it.request_snapshot(world, takes))
                }
                Backup::Metadata { interval } => {
                    Self::poll_later(world, interval, Mirrored::default())
                }
            }
        }
    }
}

impl Backups {
    fn request_snapshot(&mut self, world: &mut World, takes: Duration) {
        let Some(&id) = self.prng.pick(&world.members_in_use()) else { return };
        let applied = world.servers.lanes(id).map(|it| it.machine.kv().applied().index);
        open_view(world, id, applied.unwrap_or_default().max(Index(1)), takes);
    }

    fn poll_later(world: &mut World, interval: Duration, mut mirror: Mirrored) {
        world.later(interval, move |it: &mut Self, world| {
            if world.stage > Stage::Faults {
                return;
            }
            let query = Query::Metadata { after: mirror.index };
            let linearizable = it.prng.chance(1, 2);
            let call = root_call(world, &mut it.prng, CallRequest::Read { query, linearizable });
            world.call(call, move |_: &mut Self, world, outcome| {
                if let Some(Outcome::Answered(Ok(Answer::Metadata(update)))) = outcome {
                    apply(world, &mut mirror, &update);
                }
                Self::poll_later(world, interval, mirror);
            });
        });
    }
}

/// Opens a view once `applied` is checkpointed. It is read only at the end of the download, so that
/// as much as possible has changed in the table. If the server restarts, so does the download.
fn open_view(world: &mut World, id: MemberId, applied: Index, takes: Duration) {
    if world.stage > Stage::Faults {
        return;
    }
    let Some(lanes) = world.servers.lanes(id).filter(|it| it.table.checkpointed() >= applied)
    else {
        world.deliver_to(id, LANE_DELAY, LaneIn::Machine(MachineIn::Checkpoint));
        return world.after(TICK, move |world| open_view(world, id, applied, takes));
    };
    let download = Downloading {
        id,
        index: lanes.table.checkpointed(),
        view: lanes.table.begin_backup(),
        opened_at: world.now,
    };
    let incarnation = world.servers[&id].incarnation;
    let left = world.config.faults_until.saturating_sub(world.now.since(Instant::ZERO));
    world.after(takes.min(left), move |world| {
        let server = &world.servers[&id];
        if server.is_up() && server.incarnation == incarnation {
            world.report(&download);
            let _: Duration = server.disk.take_cost();
        } else {
            open_view(world, id, applied, takes / 2);
        }
    });
}

/// Applies an update in the form in which a client receives it.
fn apply(world: &World, mirror: &mut Mirrored, update: &MetadataUpdate) {
    let update = MetadataUpdate::decode(update.encode()).expect("a server's update is decodable");
    match update.content {
        MetadataContent::Full(metadata) => mirror.metadata.apply(&mirror.metadata.diff(&metadata)),
        MetadataContent::Changes(changes) => {
            for change in changes {
                mirror.metadata.apply(&change.edits);
                mirror.index = change.index;
                mirror.revision = change.revision;
                world.report(mirror);
            }
        }
    }
    mirror.index = update.index;
    mirror.revision = update.revision;
    world.report(mirror);
}
