import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "commit-old-term-by-counting",
  title: "Count copies only in the current term",
  summary: "An older entry on a majority can still be overwritten.",
  patch: "source/bugs/commit-old-term-by-counting.patch.html",
  statement: `Here, “reached” is the last entry that a majority has stored. The leader commits up to
    that entry only if it is from the leader's own term.`,
  question: `With the bug, a leader also commits an entry of an earlier term as soon as a majority
    has it. How could that entry still be lost?`,
  *steps(start) {
    const failure = start.violation("commits-own-term");
    const harm = findHarm(start);
    const { done, index } = harm;
    const { node } = failure;
    const { term } = failure.state();
    const rival = failure.latest("BecameLeader", { term: term - 1 }).node;
    const logs = [index, index + 1];
    const stored = start.until((it) => it.holders(index, /^Put/) === node);
    yield {
      event: stored.expect((it) => it.isCut(node, rival)),
      logs,
      text: `The leader, ${node}, is cut off. It stores a put as entry ${index}, but cannot commit
        it, so the client waits.`,
    };
    yield {
      event: stored
        .next("Crash", { node: rival })
        .expect((it) => it.holders(index, /no-op/) === rival),
      logs,
      text: `${rival} wins term ${term - 1}, and stores its no-op as entry ${index}. It crashes
        before any other server receives that entry, and the network heals.`,
    };
    const answer = failure.lastReceived("AppendAnswer");
    yield {
      event: answer.expect((it) => it.fields.matched === index),
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      text: `${node} wins term ${term}, and copies the old put to ${answer.node}. A majority now has
        the put, but only the leader has an entry of term ${term}.`,
    };
    yield {
      event: done.expect((it) => it.node === node && it.holders(index, /no-op/) === rival),
      logs,
      arrows: [done.arrow()],
      culprit: node,
      text: `${node} commits the put, and the client receives “done”. The simulator checks every
        commit and normally stops here, but this run continues.`,
    };
    const winner = done.next("Crash", { node }).next("BecameLeader", { node: rival });
    yield {
      event: winner.expect((it) => it.entry(index, answer.node)?.term === term - 2),
      logs,
      arrows: winner.votes().map((vote) => vote.arrow("vote")),
      text: `${node} crashes, and ${rival} returns and wins. ${answer.node} votes for it, because a
        log that ends in term ${term - 1} is newer than one that ends in term ${term - 2}.`,
    };
    harm.response.expect((it) => it.holders(index, /^Put/) === node);
    yield showHarm(harm, logs, `${rival} has overwritten the confirmed write.`);
  },
  reason: [
    `Voters compare logs by the term of the last entry, not by how many copies exist. Suppose that a
      majority has an entry of term 1, and one server has a different entry of term 2 in its place.
      That server can still win an election and overwrite all copies. Had the entry been committed,
      a confirmed write would be lost.`,
    `Once a majority also has an entry of the current term, their logs are newer than any such
      rival's, so it cannot win. That entry and all before it are then safe to commit.`,
  ],
};
