/** @type {import("../types").Rule} */
export default {
  name: "append-acknowledged-before-fsync",
  title: "Sync before acknowledging",
  summary: "“Stored” means on disk, not in memory.",
  patch: "source/bugs/append-acknowledged-before-fsync.patch.html",
  statement: `A disk takes time to store an entry. These lines hold back a follower's
    acknowledgement until the write that contains the entry has been synced, which makes it
    “durable”.`,
  question: `Responding at once would make every write faster. What can go wrong if the power fails
    a moment later?`,
  *steps(start) {
    const failure = start.violation("promise-is-durable");
    const { node } = failure;
    const answer = start.end().latest("AppendAnswer", { node });
    const index = Number(answer.fields.matched);
    const logs = [index];
    const append = answer.lastReceived("Append");
    yield {
      event: append,
      logs,
      arrows: [append.arrow(`append entry ${index}`)],
      text: `The leader sends entry ${index} to ${node}. It will commit the entry once a majority
        reports it as stored.`,
    };
    yield {
      event: answer.expect((it) => it.state().durable < index),
      logs,
      text: `${node} adds the entry to its log, and starts to write it to disk. Until that write is
        synced, a power failure erases the entry.`,
    };
    yield {
      event: answer,
      logs,
      arrows: [answer.arrow(`stored entry ${index}`)],
      culprit: node,
      text: `${node} acknowledges the entry without waiting. The simulator compares this message
        with the disk, and stops the run: the leader would count a copy that can still vanish.`,
    };
  },
  reason: [
    `The leader commits an entry, and responds “done”, when a majority has acknowledged it. That is
      safe only if each of those copies survives a crash.`,
    `Take three servers, where the leader and one follower have the entry. The follower acknowledges
      it from memory, loses power, and restarts without it. If the leader now fails, the other two
      elect one of themselves, and the committed write is lost.`,
  ],
};
