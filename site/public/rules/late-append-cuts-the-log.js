import { findHarm, showHarm } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "late-append-cuts-the-log",
  title: "Delete entries only at a conflict",
  summary: "A late or repeated message must not shorten the log.",
  patch: "source/bugs/late-append-cuts-the-log.patch.html",
  statement: `A follower skips each received entry that it already has. Only an entry with the same
    number and a different term is a conflict. The follower then truncates its log: it deletes
    everything from that number on.`,
  question: `With the bug, a follower also truncates at an entry that it already has, and then
    appends the message's entries. What if that message is an old one?`,
  *steps(start) {
    const failure = start.violation("committed-is-durable");
    const harm = findHarm(start);
    const { done, index } = harm;
    const cut = failure.latest("LogTruncated");
    const { node } = cut;
    const append = cut.lastReceived("Append");
    const first = Number(cut.fields.first);
    const logs = [first, index];
    yield {
      event: append.expect((it) => it.isCut(it.node, "server3")),
      logs,
      arrows: [append.arrow(`append entry ${first}`)],
      text: `server3 is cut off, and the leader sends entry ${first} to ${node}. The network
        duplicates this message, and delays the copy.`,
    };
    const answer = append.next("AppendAnswer", { node, matched: index });
    yield {
      event: answer.expect((it) => it.index < cut.index),
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      text: `${node} stores entry ${first}, and then also receives and acknowledges the put “x = 1” as
        entry ${index}.`,
    };
    yield {
      event: cut.until((it) => it.state(node).last < index),
      logs,
      arrows: [append.arrow(`late: append entry ${first}`)],
      text: `The delayed copy arrives, and ${node} truncates its log although nothing conflicts.
        Entry ${index} is gone.`,
    };
    yield {
      event: done.expect((it) => it.holders(index, /x,/) === it.node),
      logs,
      arrows: [done.arrow()],
      culprit: done.node,
      text: `The leader's messages to ${node} are now cut too, but it counts the acknowledgement, and
        responds “done” for an entry that is on one disk. The simulator normally stops here, but
        this run continues.`,
    };
    const leader = done.next("Crash", { node: done.node }).next("BecameLeader");
    yield {
      event: leader.until((it) => it.state(leader.node).commit >= index),
      logs,
      text: `The leader crashes before it can repair the log of ${node}. The network heals, and
        ${leader.node} wins and commits its no-op as entry ${index}.`,
    };
    yield showHarm(harm, logs, "The confirmed write is lost.");
  },
  reason: [
    `Messages can arrive late, twice or out of order. An old message lacks the newer entries, but
      that does not mean that they are wrong. The follower may have acknowledged them already, and
      the leader commits by counting those acknowledgements.`,
    `If the follower deletes them, a committed write is left on a minority. When the leader fails,
      the other servers can elect one that lacks the write, and it is lost.`,
  ],
};
