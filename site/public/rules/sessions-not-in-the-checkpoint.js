import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "sessions-not-in-the-checkpoint",
  title: "Keep sessions in the snapshot",
  summary: "A retried request must be recognized after a restart too.",
  patch: "source/bugs/sessions-not-in-the-checkpoint.patch.html",
  statement: `A client that gets no response sends its request again. To execute it only once, each
    server keeps a session: a record of the client's requests and their results. A snapshot, the
    saved state that replaces old log entries, includes the sessions, and these lines load them.`,
  question: `With the bug, a server that starts from a snapshot has all keys and values, but no
    sessions. What can go wrong?`,
  *steps(start) {
    const failure = start.violation("state-is-replayed");
    const { node } = failure;
    const request = start.next("Request", { what: /^put/ });
    const index = request.next("Reply", { what: "done" }).state().commit;
    const logs = [index];
    yield {
      event: request,
      logs,
      arrows: [request.arrow()],
      text: `${request.node} has opened a session, and sends a put. It numbers its requests, so that
        the servers can recognize a retry.`,
    };
    const applied = request.until(
      (it) => it.servers(({ applied }) => applied < index).length === 0,
    );
    const notes = Object.fromEntries(applied.servers().map((name) => [name, "knows the request"]));
    yield {
      event: applied.expect((it) => it.holders(index, /session=/).includes(node)),
      logs,
      notes,
      text: `Each server applies the put, and records its result in the session. A retry would get
        that result, and would not be executed again.`,
    };
    yield {
      event: applied.next("Crash", { node }),
      logs,
      notes: { ...notes, [node]: "snapshot on disk" },
      text: `${node} saves a snapshot of its state up to entry ${index}, and later loses power.`,
    };
    yield {
      event: failure.expect((it) => it.kind === "Start" && it.state().commit >= index),
      logs,
      notes: { ...notes, [node]: "no sessions" },
      culprit: node,
      text: `${node} restarts from the snapshot, with the key but without the session. The simulator
        compares each state with the log and normally stops here, but this run continues.`,
    };
    const harm = findHarm(start);
    const both = [index, harm.index];
    const executed = Object.fromEntries(applied.servers().map((name) => [name, "x = 2"]));
    yield {
      event: harm.done.until((it) => it.state(node).applied >= harm.index),
      logs: both,
      arrows: [harm.done.arrow()],
      notes: { ...executed, [node]: "x = 1" },
      text: `The client puts “x = 2”, and receives “done”. ${node} has the same entry, but rejects
        it because the session is unknown.`,
    };
    harm.response.expect((it) => it.node === node && harm.result === "x = 1");
    yield showHarm(harm, both, "The servers have the same log, but different data.");
  },
  reason: [
    `A server never replays the entries that a snapshot covers. The snapshot must therefore hold
      everything that they have changed, and not only keys and values.`,
    `Sessions decide whether a request is executed. A server that has lost them cannot tell a retry
      from a new request. It must either risk executing a write twice, or reject writes that the
      other servers execute. In both cases, the same log gives different data on different
      servers.`,
  ],
};
