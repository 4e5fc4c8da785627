/** @type {import("../types").Lesson} */
export default {
  name: "vote",
  title: "A vote that was not synced",
  summary: "A server must persist its vote before it sends it.",
  runs: {
    *vote(start) {
      const candidate = start.next("BecameCandidate", { term: 1 });
      const request = candidate.next("VoteRequest", { node: candidate.node });
      // The second voter has the slower disk.
      const answer = request.next("VoteAnswer").next("VoteAnswer", { term: 1, granted: "yes" });
      const vote = request.next("VoteGranted", { node: answer.node });
      const view = [candidate, answer.arrival()];
      yield {
        event: request.expect((it) => it.millisecondsSince(candidate) > 1),
        view,
        text: `${candidate.node} has voted for itself, but requests votes only
          ${request.millisecondsSince(candidate)} ms later. In that time, it synced its new term
          and its vote to disk.`,
      };
      yield {
        event: vote,
        view,
        text: `${vote.node} decides to vote for ${candidate.node}, but does not respond yet. The
          vote is only in memory, so a power failure now would erase it.`,
      };
      yield {
        event: answer.expect((it) => it.millisecondsSince(vote) > 1),
        view,
        text: `After ${answer.millisecondsSince(vote)} ms the vote is on disk, and ${vote.node}
          sends it. Even after a restart, it will reject every other candidate in this term.`,
      };
    },
    *"vote-bug"(start) {
      const violation = start.violation("promise-is-durable");
      const vote = start.next("BecameCandidate", { node: violation.node });
      const view = [start.next("BecamePreCandidate")];
      yield {
        event: vote.expect((it) => it.millisecondsSince(violation) === 0),
        view,
        text: `In the same election, ${vote.node} campaigns before its own vote is on disk. With
          votes sent that early, a server that crashes can vote twice in a term, and so elect two
          leaders.`,
      };
      yield {
        event: vote.next("VoteRequest").expect((it) => it.time === vote.time),
        view,
        text: `That would take a crash within milliseconds, which a test on real machines rarely
          hits. The simulator compares each message with its sender's disk, and finds the bug
          without a crash.`,
      };
    },
  },
  exercise: {
    text: "Crash and restart a follower. Which term does it start with, and why not 0?",
    link: "simulator.html#servers=3",
  },
  rules: {
    "waiting for the disk": "source/crates/raft/src/disk_progress.rs.html#fn.hold_back",
    "the bug": "source/bugs/vote-before-durable.patch.html",
    "the check": "source/crates/sim/src/checks/consensus/elections.rs.html",
  },
};
