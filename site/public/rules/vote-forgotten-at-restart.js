/** @type {import("../types").Rule} */
export default {
  name: "vote-forgotten-at-restart",
  title: "Remember the vote",
  summary: "A restarted server knows for whom it has voted.",
  patch: "source/bugs/vote-forgotten-at-restart.patch.html",
  statement: `A server votes at most once per term. It stores its term and its vote on disk, as its
    “hard state”, and these lines load both when it starts.`,
  question: `A server votes, crashes, and restarts without its vote. What can go wrong if the
    election is still running?`,
  *steps(start) {
    const failure = start.violation("synced-survives").expect((it) => it.node === "server3");
    const { term } = failure.state();
    const pattern = { node: "server3", term, granted: "yes" };
    const vote = failure.latest("VoteAnswer", { ...pattern, to: "server1" });
    yield {
      event: vote.expect((it) => it.state("server2").role === "candidate"),
      arrows: [vote.arrow("vote")],
      notes: { server3: "voted for server1" },
      text: `server1 and server2 are both candidates in term ${term}, and server2 is cut off. server3
        votes for server1, and must now refuse every other candidate of this term.`,
    };
    yield {
      event: vote
        .next("BecameLeader", { node: "server1", term })
        .next("Crash", { node: "server3" }),
      notes: { server3: "voted for server1" },
      text: `server1 wins but is cut off, and server3 loses power. Its vote is still on its disk.`,
    };
    yield {
      event: failure.expect((it) => it.state().vote === "none"),
      notes: { server3: "has not voted" },
      culprit: "server3",
      text: `server3 restarts in term ${term} without its vote, and its link to server2 is repaired.
        The simulator compares each restart with the disk and normally stops here, but this run
        continues.`,
    };
    const second = failure.next("VoteGranted", { node: "server3", term, candidate: "server2" });
    yield {
      event: second,
      arrows: [second.lastReceived("VoteRequest").arrow("vote for me")],
      notes: { server3: "second vote" },
      text: `server2 repeats its request, and server3 decides to vote again in term ${term}. It must
        store that vote before it responds.`,
    };
    const panic = start.violation("no-panic");
    yield {
      event: panic.expect((it) => it.all("VoteAnswer", { ...pattern, to: "server2" }).length === 0),
      culprit: "server3",
      text: `A second defence protects the clients: the storage code asserts that a vote never
        changes within its term. This assertion crashes server3 before it sends the second vote.`,
    };
  },
  reason: [
    `A term has at most one leader because any two majorities share a server, and that server votes
      only once. If a restart erases its vote, it can be part of both majorities.`,
    `Two leaders of one term can then commit different writes under the same entry number. The
      servers end up with different data, and cannot even detect it, because they compare entries
      only by number and term.`,
    `In kvraft, the storage code checks each vote again before it writes it. That turns this bug
      into a crash, and no write is lost.`,
  ],
};
