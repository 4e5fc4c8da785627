import { showTwoLeaders } from "../harm.js";

/** @type {import("../types").Rule} */
export default {
  name: "stale-vote-counted",
  title: "Ignore responses from earlier terms",
  summary: "A vote counts only in the election for which it was cast.",
  patch: "source/bugs/stale-vote-counted.patch.html",
  statement: `The network can delay a message for any length of time. Every message therefore
    carries its sender's term, and these lines discard one from a term that has ended.`,
  question: `The bug makes an exception for votes. What can go wrong when a candidate receives a
    vote from its previous election?`,
  *steps(start) {
    const failure = start.violation("elected-by-quorum").expect((it) => it.node === "server1");
    const { term } = failure.state();
    // A late copy is recorded as a fault, and not as the arrival of its message.
    const copy = failure.latest("Fault", { what: "late frame from server3 to server1" });
    const vote = copy.latest("VoteAnswer", { node: "server3", to: "server1", granted: "yes" });
    const arrows = [vote.arrow(`vote for term ${vote.fields.term}`)];
    yield {
      event: vote.expect((it) => it.state().term < term),
      arrows,
      text: `server3 votes for server1 in term ${vote.fields.term}. The network duplicates this
        message, and delays the copy.`,
    };
    const ballot = start.next("VoteAnswer", { node: "server3", term, granted: "yes" });
    yield {
      event: ballot.expect((it) => it.state("server1").role === "candidate"),
      arrows: [ballot.expect((it) => it.fields.to === "server2").arrow(`vote for term ${term}`)],
      text: `After an outage, server1 and server2 are both candidates in term ${term}. The cut links
        let only the request of server2 reach server3, which grants its vote.`,
    };
    yield {
      event: failure.expect((it) => it.votes().length === 0 && it.index > ballot.index),
      arrows,
      culprit: "server1",
      text: `The old copy arrives, and server1 counts it and becomes a leader. The simulator
        recounts the votes and normally stops here, but this run continues.`,
    };
    yield* showTwoLeaders(start);
  },
  reason: [
    `A vote is a promise about one term only. In the next term, the same server is free to vote for
      another candidate.`,
    `If its old vote counts too, it supports two candidates at once, and both can reach a majority.
      The term then has two leaders, which can commit different writes under the same entry
      number.`,
  ],
};
