/** @type {import("../types").Lesson} */
export default {
  name: "election",
  title: "An election",
  summary: "Three servers choose a leader.",
  runs: {
    *election(start) {
      const { node } = start.next("BecameLeader", { term: 1 });
      const preVote = start
        .next("BecamePreCandidate", { node })
        .expect((it) => it.servers(({ term }) => term === 0).length === 3);
      const candidate = preVote.next("BecameCandidate", { node, term: 1 });
      const vote = candidate.next("VoteAnswer", { to: node, granted: "yes" });
      const leader = vote.next("BecameLeader", { node, term: 1 });
      const heartbeat = leader
        .next("Heartbeat", { node })
        .expect((it) => it.servers(({ role }) => role === "follower").length === 2);
      const view = [preVote, leader];
      yield {
        event: preVote,
        view,
        text: `Each row of the diagram is a server, time runs to the right, and arrows are
          messages. There is no leader yet, so once it is connected to the others, ${node} asks
          whether they would vote for it (PreVote).`,
      };
      yield {
        event: candidate.next("VoteRequest"),
        view,
        text: `A majority would, so ${node} starts term 1, votes for itself and requests votes.
          Terms number the elections, and each term has at most one leader.`,
      };
      yield {
        event: vote,
        view,
        text: `${vote.node} grants its vote. A server votes at most once per term, and only for a
          candidate whose log is at least as up to date as its own.`,
      };
      yield {
        event: leader,
        view,
        text: `With two of three votes, ${node} becomes the leader; the bold line traces the
          messages that caused this. Any two majorities share a server, so no other candidate can
          win this term.`,
      };
      yield {
        event: heartbeat,
        view: [preVote, heartbeat.arrival().next("Heartbeat").arrival()],
        text: `The leader now sends heartbeats to the other two servers, its followers. A
          follower that receives none for a random time, its election timeout, starts a new
          election.`,
      };
    },
  },
  exercise: {
    text: `Crash the leader, and then its successor. Why does the last server never become the
      leader?`,
    link: "simulator.html#servers=3",
  },
  rules: {
    "granting a vote": "source/crates/raft/src/candidate.rs.html#fn.on_vote_request",
    "counting votes": "source/crates/raft/src/candidate.rs.html#fn.count_vote",
  },
};
