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
    const failure = start.violation("elected-by-quorum");
    const { node } = failure;
    const { term } = failure.state();
    // A late copy is recorded as a fault, and not as the arrival of its message.
    const copy = failure.latest("Fault", { what: /^late frame/ });
    const voter = `server${/\d+/.exec(String(copy.fields.what))}`;
    const vote = copy.latest("VoteAnswer", { node: voter, to: node, granted: "yes" });
    const arrows = [vote.arrow(`vote for term ${vote.fields.term}`)];
    yield {
      event: vote.expect((it) => it.state().term < term),
      arrows,
      text: `${voter} votes for ${node} in term ${vote.fields.term}. The network duplicates this
        message, and delays the copy.`,
    };
    const request = failure.latest("VoteRequest", { node, term });
    const lastLeader = request.latest("BecameLeader").node;
    yield {
      event: request.expect((it) => it.isCut(lastLeader, node)),
      arrows: request.broadcastArrows("vote for me"),
      text: `Later, ${lastLeader} leads until it is cut off, and ${node} starts an election for term
        ${term}. It needs new votes, because every server may vote again in a new term.`,
    };
    yield {
      event: failure.expect((it) => it.votes().length === 0),
      arrows,
      culprit: node,
      text: `The old copy arrives, and ${node} counts it and becomes the leader. The simulator stops
        the run: no majority has voted for it in term ${term}.`,
    };
  },
  reason: [
    `A vote is a promise about one term only. In the next term, the same server is free to vote for
      another candidate.`,
    `If its old vote counts too, it supports two candidates at once, and both can reach a majority.
      The term then has two leaders, which can commit different writes under the same entry
      number.`,
  ],
};
