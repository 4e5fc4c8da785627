//! Records a server's `Node` with the production flight recorder.
//!
//! `MachineLane` is not recorded: the format needs it to step once after each step of `Node`, and
//! simulated lanes run independently.
//!
//! Invariant: recording does not affect the run.

use kvraft_base::MemberId;
use kvraft_replica::{
    LaneOutput, Now, Replica,
    flight::{
        Cut, Follows, Header, Image, TurnWriter, append_block, end_block, header_bytes,
        image_block, records_block,
    },
};

use crate::world::{CLUSTER, World};

/// A recording has two files, so that a replay compares the whole state between them.
const FILE_COUNT: usize = 2;

/// A flight recording. It is reported to the checks when it is full, a snapshot is installed, or the
/// process ends.
#[derive(Debug, Default)]
pub(crate) struct Flight {
    pub(crate) id: MemberId,
    pub(crate) files: Vec<Vec<u8>>,
    pub(crate) turn_count: u64,
    turns_per_file: u64,
    writer: TurnWriter,
}

impl Flight {
    pub(crate) const SOFTWARE: &str = "simulator";

    fn end_file(&mut self, cut: Cut) {
        let Some(file) = self.files.last_mut() else { return };
        append_block(file, &records_block(self.writer.bytes()));
        append_block(file, &end_block(cut));
        self.writer.clear();
    }

    /// Records the inputs of a step. Returns false if the recording must end instead.
    fn begin_turn(&mut self, now: Now, replica: &mut Replica) -> bool {
        if self.turn_count.is_multiple_of(self.turns_per_file) {
            let has_room = self.files.len() < FILE_COUNT;
            let image = has_room.then(|| Image::of(&mut replica.node, &replica.machine, 0));
            let Some(image) = image.flatten().filter(|it| !it.has_machine()) else { return false };
            self.end_file(Cut::Full);
            let header = Header {
                software: Self::SOFTWARE.into(),
                cluster: CLUSTER,
                member: self.id,
                incarnation: 1,
                number: self.files.len() as u64 + 1,
                wall_ms: now.wall_ms,
                follows: if self.files.is_empty() { Follows::Start } else { Follows::Nothing },
                is_redacted: false,
            };
            let mut file = header_bytes(&header).to_vec();
            append_block(&mut file, &image_block(&image));
            self.files.push(file);
            self.writer.begin_segment(&image);
        }
        self.writer.turn(now, &replica.inboxes.node, &[])
    }
}

impl World {
    /// Starts to record a running server, unless it is being recorded.
    pub(crate) fn start_flight(&mut self, id: MemberId, turn_count: u64) {
        let Some(lanes) = self.servers.lanes_mut(id) else { return };
        let turns_per_file = turn_count.div_ceil(FILE_COUNT as u64);
        lanes.flight.get_or_insert_with(|| Flight { id, turns_per_file, ..Flight::default() });
    }

    pub(in crate::world) fn begin_flight_turn(&mut self, id: MemberId) {
        if self.servers.lanes(id).is_none_or(|lanes| lanes.flight.is_none()) {
            return;
        }
        let now = self.servers[&id].now(self.now);
        if let Some(lanes) = self.servers.lanes_mut(id)
            && let Some(flight) = &mut lanes.flight
            && !flight.begin_turn(now, &mut lanes.replica)
        {
            self.end_flight(id);
        }
    }

    pub(in crate::world) fn end_flight_turn(&mut self, id: MemberId, outputs: &[LaneOutput]) {
        if let Some(lanes) = self.servers.lanes_mut(id)
            && let Some(flight) = &mut lanes.flight
        {
            flight.writer.node_done(&lanes.replica.node, outputs);
            flight.writer.end(&mut lanes.replica.machine, &[]);
            flight.turn_count += 1;
        }
    }

    pub(crate) fn end_flight(&mut self, id: MemberId) {
        if let Some(mut flight) = self.servers.lanes_mut(id).and_then(|it| it.flight.take()) {
            flight.end_file(Cut::Stopped);
            self.report(&flight);
        }
    }
}
