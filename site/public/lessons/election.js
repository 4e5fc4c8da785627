import { hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "election",
  title: "An election",
  summary: "Three servers choose a leader.",
  runs: {
    *election(start) {
      const leader = start.next("BecameLeader", { term: 1 });
      const { node } = leader;
      const preVote = leader.latest("PreVoteRequest", { node });
      yield {
        event: preVote.expect((it) => it.servers(({ term }) => term === 0).length === 3),
        text: `These three servers, joined by network links, must keep the same data. Each starts as
          a follower, and they need one leader to put all writes in order.`,
      };
      yield {
        event: preVote,
        arrows: preVote.broadcastArrows("would you vote for me?"),
        text: `${node} finds no leader, so it asks whether the others would vote for it. This trial
          round is called a pre-vote, and each arrow is one message.`,
      };
      const request = preVote.next("VoteRequest", { node, term: 1 });
      yield {
        event: request,
        arrows: request.broadcastArrows("vote for me"),
        text: `It has enough support, so ${node} becomes a candidate, votes for itself and requests
          votes. Each election begins a new numbered period, called a term.`,
      };
      const [vote] = leader.votes();
      yield {
        event: vote,
        arrows: [vote.arrow("vote")],
        text: `${vote.node} grants its vote. A server votes at most once per term.`,
      };
      yield {
        event: leader.expect((it) => it.votes().length === 1),
        notes: { [node]: "2 of 3 votes" },
        text: `Two of three votes are a majority, so ${node} becomes the leader. Any two majorities
          share a server, so no other candidate can win this term.`,
      };
      const heartbeat = leader.next("Heartbeat", { node });
      yield {
        event: heartbeat.expect((it) => it.servers(({ role }) => role === "follower").length === 2),
        arrows: heartbeat.broadcastArrows("heartbeat"),
        text: `The leader sends regular heartbeats to show that it is running. As long as they
          arrive, no follower starts another election.`,
      };
    },
  },
  exercise: {
    question: `Crash the leader, and then its successor. Why does the last server never become the
      leader?`,
    answer: `It needs two of three votes, and has only its own. It cannot tell whether the others
      have crashed or are only unreachable. In the second case, they could have a leader of their
      own. The successor usually wins within milliseconds, because a crash closes the leader's
      connections. Exercise 3 shows a failure that takes longer to notice.`,
    servers: 3,
    check(attempt) {
      const { crashed, leader, now } = attempt;
      const bystander = crashed.find((name) => now.state(name).role !== "leader");
      if (bystander) return hint(`${bystander} was not the leader when it crashed. Restart it.`);
      const objection = attempt.objectToCuts();
      if (objection) return objection;
      if (crashed.length < 2) return next(leader ? `Now crash ${leader}.` : "Wait for a leader.");
      if (!attempt.isAtRest) return next("Watch the last server.");
      return solved("Two leaders have crashed in turn, and the last server cannot win alone.");
    },
  },
  sources: {
    "granting a vote": "source/crates/raft/src/candidate.rs.html#fn.on_vote_request",
    "counting votes": "source/crates/raft/src/candidate.rs.html#fn.count_vote",
  },
};
