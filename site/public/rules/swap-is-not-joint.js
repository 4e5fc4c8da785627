import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "swap-is-not-joint",
  title: "Change several voters in two steps",
  summary: "During the change, decisions need both the old and the new majority.",
  patch: "source/bugs/swap-is-not-joint.patch.html",
  statement: `The voters are the servers that count towards a majority, and a log entry changes
    their list. If more than one voter is added or removed, these lines begin a “joint
    configuration”. Until a second entry ends it, every decision needs a majority of both the old
    and the new list.`,
  question: `With the bug, one entry can change two voters directly, such as to replace a server.
    What can go wrong while only some servers have that entry?`,
  *steps(start) {
    const failure = start.violation("configurations-overlap");
    const { node } = failure;
    const request = failure.latest("Operator", { what: /add-voter:\d+,remove:\d+$/ });
    const [added, removed] = Array.from(
      String(request.fields.what).matchAll(/:(\d+)/g),
      ([, id]) => `server${id}`,
    );
    const [other] = failure.servers().filter((name) => ![node, added, removed].includes(name));
    const logs = [Number(failure.fields.index)];
    yield {
      event: request.expect((it) => it.servers().length === 4),
      logs,
      notes: { [added]: "to be added", [removed]: "to be removed" },
      text: `This cluster has three voters. An operator asks it to replace ${removed} with a new
        server, ${added}.`,
    };
    yield {
      event: failure.expect(() => node !== removed),
      logs,
      notes: { [node]: "new list", [other]: "old list", [removed]: "old list" },
      text: `The leader appends the new list of voters without a joint configuration, and just then
        the network splits. A server uses a list as soon as it is in its log, so the servers now
        disagree about who votes.`,
    };
    yield {
      event: failure,
      logs,
      notes: {
        [node]: "new majority",
        [added]: "new majority",
        [other]: "old majority",
        [removed]: "old majority",
      },
      culprit: node,
      text: `The new majority (${node} and ${added}) shares no server with the old one (${other} and
        ${removed}). The simulator compares the lists and normally stops here, but this run
        continues.`,
    };
    const harm = findHarm(start);
    const { done, index } = harm;
    const both = [logs[0], index];
    const leader = done.latest("BecameLeader", { node: done.node });
    yield {
      event: leader.expect((it) => it.state(node).role === "leader" && it.isCut(node, other)),
      logs: both,
      arrows: leader.votes().map((vote) => vote.arrow("vote")),
      text: `On its side of the split, the old majority elects ${leader.node}. ${node} stays a leader
        too, because ${added} responds to it.`,
    };
    yield {
      event: done.expect((it) => it.holders(index, /x,/) === `${other},${removed}`),
      logs: both,
      arrows: [done.arrow()],
      text: `${done.node} commits “x = 1” with the old majority, and the client receives “done”.`,
    };
    harm.response.expect((it) => [node, added].includes(it.node));
    yield showHarm(harm, both, "The cluster has become two clusters with different data.");
  },
  reason: [
    `Servers receive a new list of voters at different times, so for a while both lists are in use.
      Replace C with D in the cluster A, B, C: then B and C are a majority of the old list, and A
      and D of the new one. Each pair can elect its own leader, and commit conflicting writes.`,
    `A joint configuration needs both majorities, so the two lists can never decide separately.
      Adding or removing a single voter is safe without it, because every old majority then shares a
      server with every new one. In both cases, the leader must first have committed the previous
      change, and an entry of its own term.`,
  ],
};
