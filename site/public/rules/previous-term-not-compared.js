import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "previous-term-not-compared",
  title: "Check the previous entry's term",
  summary: "New entries must continue the same history.",
  patch: "source/bugs/previous-term-not-compared.patch.html",
  statement: `With new entries, the leader sends the number (“index”) and term of the entry just
    before them. The follower accepts them only if its own entry with that number has the same
    term.`,
  question: `With the bug, a follower checks only that its log is long enough. What if its last
    entry came from an earlier leader, and was never committed?`,
  *steps(start) {
    const failure = start.violation("committed-never-changes");
    const harm = findHarm(start);
    const { done, index } = harm;
    const { node } = failure;
    const append = failure.lastReceived("Append").expect((it) => it.state().last === index + 1);
    const term = failure.entry(index)?.term;
    const logs = [index - 1, index, index + 1];
    const stored = start.until((it) => it.holders(index, /y,/) === node);
    yield {
      event: stored.expect((it) => it.isCut(node, append.node)),
      logs,
      arrows: [stored.latest("Request").arrow()],
      text: `The leader, ${node}, is cut off. It stores two puts of y, but cannot commit them.`,
    };
    yield {
      event: done.expect((it) => it.entry(index)?.term !== term),
      logs,
      arrows: [done.arrow()],
      text: `The others elect ${done.node}, and commit “x = 1” as entry ${index}. The client receives
        “done”.`,
    };
    yield {
      event: append.expect(
        (it) => it.state(done.node).power === "down" && it.fields.prev === index,
      ),
      logs,
      arrows: [append.arrow(`append after entry ${index} of term ${append.fields.of}`)],
      text: `The network heals, ${done.node} crashes, and the new leader sends entry ${index + 1}.
        ${node} should refuse, because its entry ${index} is from term ${term} and not from term
        ${append.fields.of}.`,
    };
    yield {
      event: failure.expect((it) => it.state().commit >= index),
      logs,
      culprit: node,
      text: `${node} accepts entry ${index} as committed, and so wrongly commits its old puts of y
        too. The simulator compares all committed entries and normally stops here, but this run
        continues.`,
    };
    harm.response.expect((it) => it.node === node);
    yield showHarm(harm, logs, "This server will never apply the confirmed write.");
  },
  reason: [
    `A number alone does not identify an entry, because leaders of different terms can each write
      their own entry there. Number and term together do. If they match at every append, the two
      logs are identical up to that point.`,
    `A refusal makes the leader go back and replace the conflicting entries. Without it, the
      follower keeps a leftover entry and applies it. Its data then differs from that of the other
      servers, and Raft never repairs it.`,
  ],
};
