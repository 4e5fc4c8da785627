import { hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "failover",
  title: "The leader fails",
  summary: "The heartbeats stop, and the followers elect a new leader.",
  runs: {
    *failover(start) {
      const pause = start.next("Pause", { node: "server1" });
      const { commit, term } = pause.state();
      const logs = [commit, commit + 1];
      const heartbeat = pause.latest("Heartbeat", { node: "server1" });
      yield {
        event: heartbeat,
        logs,
        arrows: heartbeat.broadcastArrows("heartbeat"),
        text: `server1 leads a cluster of five, and has committed “color = blue”. Each heartbeat
          resets a timer in the follower, its election timeout.`,
      };
      yield {
        event: pause.expect((it) => it.state().role === "leader"),
        logs,
        text: `The leader freezes, and its heartbeats stop. Each follower's timeout has a random
          length, so they rarely expire together.`,
      };
      const leader = pause.next("BecameLeader", { term: term + 1 });
      const request = leader.latest("VoteRequest", { node: leader.node });
      yield {
        event: request.expect((it) => it.millisecondsSince(pause) > 800),
        logs,
        arrows: request.broadcastArrows("vote for me"),
        text: `After about ${request.millisecondsSince(pause)} ms, the timeout of ${leader.node} has
          expired and its pre-vote has succeeded. It requests votes for term ${term + 1}.`,
      };
      yield {
        event: leader.expect((it) => it.holders(commit, /blue/).includes(it.node)),
        logs,
        arrows: leader.votes().map((vote) => vote.arrow("vote")),
        text: `${leader.node} wins, and begins its term with an empty entry, a no-op. No server
          votes for a log that is behind its own, so the winner has every committed entry.`,
      };
      const follower = leader
        .next("Resume")
        .next("BecameFollower", { node: "server1", leader: leader.node });
      yield {
        event: follower.until((it) => it.state("server1").term > term),
        logs,
        text: `server1 resumes, sees the higher term in a message, and becomes a follower. That
          completes a failover in plain Raft.`,
      };
    },
    *coordinator(start) {
      const pause = start.next("Pause", { node: "server1" });
      const leader = pause.next("BecameLeader");
      const hint = leader.latest("CoordinatorHint", {
        what: RegExp(`^server ${leader.node.at(-1)} `),
      });
      yield {
        event: hint,
        arrows: [{ from: "coordinator", to: leader.node, label: "server1 has failed" }],
        text: `kvraft can shorten the wait with a coordinator, an optional monitor that is not part
          of Raft. In this second run, it reports the same failure after
          ${hint.millisecondsSince(pause)} ms.`,
      };
      yield {
        event: leader.expect((it) => it.millisecondsSince(pause) < 800),
        arrows: leader.votes().map((vote) => vote.arrow("vote")),
        text: `${leader.node} starts an election without waiting for its timeout, and wins. Votes
          still decide, so a wrong report cannot give a term two leaders.`,
      };
    },
  },
  exercise: {
    question: `Freeze the leader until another server takes over. How long does that take, and why
      not make it much shorter?`,
    answer: `Usually one to two seconds: an election timeout, and then the vote. With a much shorter
      timeout, a few delayed heartbeats would look like a failure, and needless elections would
      interrupt writes. The crash in exercise 1 took only milliseconds to notice, because it closed
      the leader's connections. A frozen leader's connections stay open.`,
    servers: 5,
    fault: "pause",
    check(attempt) {
      const { frozen, now } = attempt;
      const freeze = attempt.find("Pause").findLast((it) => it.previous().leader() === it.node);
      const isFrozen = freeze !== undefined && frozen.includes(freeze.node);
      const victory = attempt.find("BecameLeader").at(-1);
      const objection = attempt.objectToCuts();
      if (objection) return objection;
      if (isFrozen && victory && victory.index > freeze.index) {
        return solved(`The cluster had no leader for ${victory.millisecondsSince(freeze)} ms. Open
          connections show no failure, so the followers had to wait for a timeout.`);
      }
      if (isFrozen && frozen.length > now.servers().length / 2) {
        return hint("An election needs three running servers. Resume a follower.");
      }
      if (isFrozen) return next("Wait for an election timeout.");
      if (frozen.length > 0) return hint(`${frozen[0]} was not the leader. Resume it.`);
      if (freeze) return hint("The leader resumed before it was replaced. Freeze it for longer.");
      return next("Freeze the leader.");
    },
  },
  sources: {
    "the coordinator": "source/crates/coord/src/coordinator.rs.html",
    "handling a hint": "source/crates/raft/src/hint.rs.html#fn.on_leader_suspected",
  },
};
