import { hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "vote",
  title: "A vote that was not synced",
  summary: "A server must persist its vote before it sends it.",
  runs: {
    *vote(start) {
      const candidate = start.next("BecameCandidate", { term: 1 });
      const request = candidate.next("VoteRequest", { node: candidate.node });
      yield {
        event: request.expect((it) => it.millisecondsSince(candidate) > 1),
        arrows: request.broadcastArrows("vote for me"),
        notes: { [candidate.node]: "vote on disk" },
        text: `${candidate.node} has voted for itself, but requests votes only
          ${request.millisecondsSince(candidate)} ms later. In that time, it synced its new term and
          its vote to disk.`,
      };
      const answer = request.next("VoteAnswer", { term: 1, granted: "yes" });
      const vote = request.next("VoteGranted", { node: answer.node });
      yield {
        event: vote,
        notes: { [vote.node]: "vote in memory" },
        text: `${vote.node} decides to vote for ${candidate.node}, but does not respond yet. The
          vote is only in memory, so a power failure now would erase it.`,
      };
      yield {
        event: answer.expect((it) => it.time > vote.time && !it.leader()),
        arrows: [answer.arrow("vote")],
        notes: { [vote.node]: "vote on disk" },
        text: `After ${answer.millisecondsSince(vote)} ms the vote is on disk, and ${vote.node}
          sends it. Even after a restart, it will reject every other candidate in this term.`,
      };
    },
    *"vote-bug"(start) {
      const violation = start.violation("promise-is-durable");
      const { node } = violation;
      const request = start.next("VoteRequest", { node });
      const notes = { [node]: "vote in memory" };
      yield {
        event: request.expect((it) => it.time === violation.time),
        arrows: request.broadcastArrows("vote for me"),
        notes,
        text: `Now servers do not wait for the disk, so ${node} acts on a vote that is only in
          memory. A server that forgets a vote in a crash can vote twice, and so elect two
          leaders.`,
      };
      yield {
        event: request,
        notes,
        culprit: node,
        text: `That would take a crash within milliseconds, which a test on real machines rarely
          hits. The simulator compares each message with its sender's disk, and finds the bug
          without a crash.`,
      };
    },
  },
  exercise: {
    question: `Crash and restart a follower. Which term does it start with, and why not 0?`,
    answer: `It starts with the term that it had before, which it reads from disk together with its
      vote. From term 0, it could vote again in a past term, or accept entries from a leader that
      has been replaced.`,
    servers: 3,
    check(attempt) {
      const { crashed, now } = attempt;
      /** @param {ServerState} state */
      const isFollower = ({ role }) => role === "follower" || role === "pre-candidate";
      const restarts = attempt.find("Start");
      const restart = restarts.find((it) => isFollower(it.previous().state(it.node)));
      if (restart) {
        const { term, vote } = restart.state();
        const ballot = vote === "none" ? "" : `, and its vote for ${vote},`;
        return solved(`${restart.node} has read term ${term}${ballot} from its disk.`);
      }
      const follower = crashed.find((name) => isFollower(now.state(name)));
      if (follower) return next(`Now restart ${follower}.`);
      const other = crashed[0] ?? restarts[0]?.node;
      if (other) return hint(`${other} was not a follower when it crashed. Crash one that is.`);
      return attempt.objectToCuts() ?? next("Crash a follower.");
    },
  },
  sources: {
    "waiting for the disk": "source/crates/raft/src/disk_progress.rs.html#fn.hold_back",
    "the bug": "source/bugs/vote-before-durable.patch.html",
    "the check": "source/crates/sim/src/checks/consensus/elections.rs.html",
  },
};
