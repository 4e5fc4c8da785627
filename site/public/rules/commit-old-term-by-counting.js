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
    const { node } = failure;
    const { commit: index, term } = failure.state();
    const election = failure.latest("BecameLeader", { node, term });
    const rival = election.latest("BecameLeader", { term: term - 1 }).node;
    const logs = [index, index + 1];
    const stored = start.until((it) => it.holders(index, /^Put/) === node);
    yield {
      event: stored.expect((it) => it.isCut(node, rival)),
      logs,
      text: `The leader, ${node}, is cut off. It stores a put as entry ${index}, but cannot commit
        it.`,
    };
    yield {
      event: stored
        .next("Crash", { node: rival })
        .expect((it) => it.holders(index, /no-op/) === rival),
      logs,
      text: `${rival} wins term ${term - 1}, and stores its no-op as entry ${index}. It crashes
        before any other server receives that entry.`,
    };
    const answer = failure.lastReceived("AppendAnswer");
    yield {
      event: answer.expect((it) => it.fields.matched === index),
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      text: `The network heals, and ${node} wins term ${term} and copies the old put to
        ${answer.node}. A majority now has the put, but only the leader has an entry of term
        ${term}.`,
    };
    yield {
      event: failure.expect((it) => it.holders(index, /no-op/) === rival),
      logs,
      culprit: node,
      text: `${node} commits the put, and the simulator stops the run. The log of ${rival} ends in a
        higher term than that of ${answer.node}, so ${rival} could still win with the vote of
        ${answer.node}, and overwrite the put.`,
    };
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
