import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "election-ignores-logs",
  title: "Vote only for an up-to-date log",
  summary: "A candidate that is behind the voter gets no vote.",
  patch: "source/bugs/election-ignores-logs.patch.html",
  statement: `A candidate sends the term and number of its last log entry. The voter refuses if its
    own log is newer: it ends in a higher term, or in the same term and is longer. This “election
    restriction” applies to both the pre-vote and the vote.`,
  question: `Without these lines, any server can win an election. What happens to the entries that
    the winner has missed?`,
  *steps(start) {
    const failure = start.violation("leader-completeness");
    const { node } = failure;
    const request = failure.latest("VoteRequest", { node });
    const harm = findHarm(start);
    const { done: reply, index } = harm;
    const logs = [index];
    yield {
      event: reply.expect((it) => it.isCut(it.node, node)),
      logs,
      arrows: [reply.arrow()],
      text: `${node} is cut off, and misses a put. The others commit it as entry ${index}, and the
        client receives “done”.`,
    };
    request.expect((it) => it.state().last < index);
    const [vote] = failure.votes();
    yield {
      event: request.expect((it) => it.isCut(reply.node, vote.node)),
      logs,
      arrows: request.broadcastArrows("vote for me"),
      text: `Now the leader is cut off instead, before ${vote.node} learns of the commit. ${node}
        starts an election, and still lacks the put.`,
    };
    yield {
      event: vote.expect((it) => it.state().last >= index),
      logs,
      arrows: [vote.arrow("vote")],
      text: `${vote.node} has the newer log, so it should refuse. It does not compare the logs, and
        grants its vote.`,
    };
    yield {
      event: failure.expect((it) => it.state().last === index),
      logs,
      culprit: node,
      text: `${node} wins, although it lacks a committed entry. The simulator checks every new
        leader and normally stops here, but this run continues.`,
    };
    const truncation = failure.next("LogTruncated", { node: vote.node, first: index });
    yield {
      event: truncation.until((it) => it.holders(index, /x,/) === reply.node),
      logs,
      arrows: [truncation.lastReceived("Append").arrow(`append entry ${index}`)],
      text: `${node} sends its no-op as entry ${index}. ${vote.node} makes its log match the
        leader's, and so deletes the put.`,
    };
    yield showHarm(harm, logs, "The confirmed write is lost.");
  },
  reason: [
    `A leader never fetches entries from its followers: it makes their logs match its own. If it
      lacks a committed entry, it erases that entry everywhere, and a write is lost after its client
      has received “done”.`,
    `The rule keeps such a server from winning. A committed entry is on a majority, and a candidate
      needs the votes of a majority. At least one server is in both, and refuses a candidate that
      lacks the entry.`,
    `kvraft has a second defence: a follower never overwrites an entry that it knows to be
      committed. In this run, the leader was cut off before the follower knew.`,
  ],
};
