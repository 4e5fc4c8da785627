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
    const cut = start.end().latest("LogTruncated");
    const { node } = cut;
    const append = cut.lastReceived("Append");
    const first = Number(cut.fields.first);
    const index = Number(append.fields.prev) + Number(append.fields.entries) + 1;
    const logs = [first, index];
    yield {
      event: append,
      logs,
      arrows: [append.arrow(`append entry ${first}`)],
      text: `The leader sends entry ${first} to ${node}. The network duplicates this message, and
        delays the copy.`,
    };
    const answer = cut.backUntil(
      (it) => it.matches("AppendAnswer", { node }) && Number(it.fields.matched) >= index,
    );
    yield {
      event: answer,
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      text: `${node} stores entry ${first}, and then also receives and acknowledges entry
        ${index}.`,
    };
    yield {
      event: cut.until((it) => it.state(node).last < index),
      logs,
      arrows: [append.arrow(`late: append entry ${first}`)],
      text: `The delayed copy arrives, and ${node} truncates its log although nothing conflicts.
        Entry ${index} is gone.`,
    };
    yield {
      event: failure,
      logs,
      culprit: failure.node,
      text: `The leader still counts the acknowledgement, and commits entry ${index}. The simulator
        stops the run: a committed entry is not on a majority of the disks.`,
    };
  },
  reason: [
    `Messages can arrive late, twice or out of order. An old message lacks the newer entries, but
      that does not mean that they are wrong. The follower may have acknowledged them already, and
      the leader commits by counting those acknowledgements.`,
    `If the follower deletes them, a committed write is left on a minority. When the leader fails,
      the other servers can elect one that lacks the write, and it is lost.`,
  ],
};
