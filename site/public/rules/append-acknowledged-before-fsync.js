import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "append-acknowledged-before-fsync",
  title: "Sync before acknowledging",
  summary: "“Stored” means on disk, not in memory.",
  patch: "source/bugs/append-acknowledged-before-fsync.patch.html",
  statement: `A disk takes time to store an entry. These lines hold back a follower's
    acknowledgement until the write that contains the entry has been synced, which makes it
    “durable”.`,
  question: `Responding at once would make every write faster. What can go wrong if the power fails
    a moment later?`,
  *steps(start) {
    const failure = start.violation("promise-is-durable");
    const first = failure.at(failure.time).latest("AppendAnswer", { node: failure.node });
    const firstIndex = Number(first.fields.matched);
    yield {
      event: first.expect((it) => it.state().durable < firstIndex),
      logs: [firstIndex],
      arrows: [first.arrow(`stored entry ${firstIndex}`)],
      culprit: first.node,
      text: `${first.node} acknowledges its very first entry while that is only in memory. The
        simulator compares each message with the disk and normally stops here, but this run
        continues.`,
    };
    const harm = findHarm(start);
    const { done, index } = harm;
    const logs = [index];
    const answer = done.lastReceived("AppendAnswer");
    const { node } = answer;
    yield {
      event: answer.expect((it) => it.state().durable < index && it.isCut(done.node, "server3")),
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      text: `Later, server3 is cut off, and the disk of ${node} stalls. ${node} still acknowledges
        the put “x = 1” at once.`,
    };
    yield {
      event: done.expect((it) => it.holders(index, /x,/) === done.node),
      logs,
      arrows: [done.arrow()],
      text: `The leader counts two copies, commits the put, and responds “done”. Only one copy is on
        a disk.`,
    };
    const restart = done.next("Start", { node });
    yield {
      event: restart.expect(
        (it) => it.state().last < index && it.state(done.node).power === "down",
      ),
      logs,
      text: `${node} and the leader both lose power, and the network heals. ${node} restarts without
        the put.`,
    };
    const leader = restart.next("BecameLeader");
    yield {
      event: leader.until((it) => it.state(leader.node).commit >= index),
      logs,
      text: `The two running servers elect ${leader.node}. It commits its no-op as entry ${index}, in
        place of the put.`,
    };
    yield showHarm(harm, logs, "The confirmed write is lost.");
  },
  reason: [
    `The leader commits an entry, and responds “done”, when a majority has acknowledged it. That is
      safe only if each of those copies survives a crash.`,
    `Take three servers, where the leader and one follower have the entry. The follower acknowledges
      it from memory, loses power, and restarts without it. If the leader now fails, the other two
      elect one of themselves, and the committed write is lost.`,
  ],
};
