import { findHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "read-without-quorum",
  title: "Confirm the leader before a read",
  summary: "A server's own data may be out of date.",
  patch: "source/bugs/read-without-quorum.patch.html",
  statement: `A read must see every write that finished before it began; such a read is called
    linearizable. So the leader first confirms with a majority that it still leads. The server that
    received the read then waits until it has applied all that this leader had committed.`,
  question: `A read changes nothing, so with the bug, a server responds from its own data at once.
    What can a client see?`,
  *steps(start) {
    start.violation("linearizable");
    const { write, done, read, response: stale, index, result: value } = findHarm(start);
    const { node } = stale;
    const logs = [index - 2, index - 1, index];
    yield {
      event: start.until((it) => it.isCut(node, done.node)),
      logs,
      text: `The cluster has committed “${value}”. Then ${node} is cut off from the other servers.`,
    };
    yield {
      event: done,
      logs,
      arrows: [done.arrow()],
      text: `The others elect ${done.latest("BecameLeader").node}, and commit
        “${write.fields.what}”. Once the client has received “done”, every read must return the new
        value.`,
    };
    yield {
      event: read,
      logs,
      arrows: [read.arrow()],
      text: `Afterwards, ${read.node} reads the key from ${node}. That server cannot reach a
        majority, so it should make the client wait or try elsewhere.`,
    };
    yield {
      event: stale,
      logs,
      arrows: [stale.arrow(value)],
      culprit: node,
      text: `${node} returns “${value}” from its own data. The simulator compares all responses, and
        reports a read that has missed a finished write.`,
    };
  },
  reason: [
    `A server cannot tell from its own state whether its data is current. A follower may lag behind.
      A leader may be cut off, while a successor already commits new writes. Either would return an
      old value after the new one was confirmed: a lock could look free although it is taken.`,
    `A response from a majority proves that no successor had been elected when the read began. The
      leader therefore has every finished write, and waiting for those entries makes the read
      current.`,
    `A new leader first commits its no-op. Until then, it does not know which of its entries are
      committed.`,
  ],
};
