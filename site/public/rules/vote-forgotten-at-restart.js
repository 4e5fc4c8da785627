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
    const failure = start.violation("synced-survives");
    const { node } = failure;
    const { term } = failure.state();
    const vote = failure.latest("VoteAnswer", { node, term, granted: "yes" });
    const candidate = vote.fields.to;
    const notes = { [node]: `voted for ${candidate}` };
    yield {
      event: vote,
      arrows: [vote.arrow("vote")],
      notes,
      text: `${node} votes for ${candidate} in term ${term}. It must now refuse every other
        candidate of this term.`,
    };
    yield {
      event: vote.next("BecameLeader", { node: candidate, term }).next("Crash", { node }),
      notes,
      text: `${candidate} wins, and ${node} loses power. Its vote is still on its disk.`,
    };
    yield {
      event: failure.expect((it) => it.state().vote === "none"),
      notes: { [node]: "has not voted" },
      culprit: node,
      text: `${node} restarts in term ${term} without its vote, so it could vote for a second
        candidate. The simulator stops the run: a restart has lost something that was synced.`,
    };
  },
  reason: [
    `A term has at most one leader because any two majorities share a server, and that server votes
      only once. If a restart erases its vote, it can be part of both majorities.`,
    `Two leaders of one term can then commit different writes under the same entry number. The
      servers end up with different data, and cannot even detect it, because they compare entries
      only by number and term.`,
  ],
};
