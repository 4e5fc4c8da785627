import { hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "partition",
  title: "A network partition",
  summary: "Both sides receive a write, and only the majority commits it.",
  runs: {
    *partition(start) {
      const cut = start.next("Fault", { what: "partition split 1,5" });
      yield {
        event: cut.expect((it) => it.state("server1").role === "leader"),
        text: `The network splits into two parts: the dotted links drop every message. The leader
          can reach only server5, but clients can still reach both sides.`,
      };
      const request = cut.next("Request", { what: /red/ });
      const append = request.next("Append", { to: "server5" });
      const stored = append.next("AppendAnswer", { node: "server5" });
      const index = stored.state().last;
      const logs = [index, index + 1];
      yield {
        event: stored.expect((it) => it.holders(index, /red/) === "server1,server5"),
        logs,
        arrows: [request.arrow(), append.arrow("append")],
        text: `A client sends “color = red” to the leader, which copies it to server5. Two of five
          are not a majority, so the entry stays uncommitted and the client waits.`,
      };
      const stepDown = stored.next("QuorumLost", { node: "server1" }).next("BecameFollower");
      const leader = cut.next("BecameLeader", { node: /[234]/ });
      yield {
        event: leader
          .until((it) => it.index >= stepDown.index)
          .expect((it) => it.state("server1").commit < index),
        logs,
        text: `The other three servers are a majority, and elect ${leader.node}. server1 steps down,
          because no majority has responded to it for an election timeout.`,
      };
      const reply = leader.next("Reply", { to: "client2", what: "done" });
      reply.expect((it) => it.holders(index, /red/) === "server1,server5");
      yield {
        event: reply.expect((it) => it.holders(index + 1, /green/) === "server2,server3,server4"),
        logs,
        arrows: reply
          .latest("Append", { node: leader.node, prev: index })
          .broadcastArrows("append green"),
        text: `The larger side commits “color = green” for another client. The two sides have
          different entries at number ${index}: their logs conflict.`,
      };
      const repaired = reply
        .next("Fault", { what: "heal" })
        .until((it) => it.holders(index + 1, /green/).split(",").length === 5);
      yield {
        event: repaired.expect((it) => it.holders(index, /red/) === ""),
        logs,
        arrows: ["server1", "server5"].map((to) =>
          repaired.latest("Append", { to }).arrow("append"),
        ),
        text: `The network heals, and server1 and server5 replace “red” with the leader's entries.
          That is safe: “red” was never committed, so its client never received “done”.`,
      };
    },
  },
  exercise: {
    question: `Cut four links, to split these servers into two pairs. Can either pair elect a
      leader?`,
    answer: `No: a majority of four is three. If two were enough, both sides could commit
      conflicting writes. Four servers therefore tolerate only one failure, just as three do.`,
    servers: 4,
    check(attempt) {
      const { crashed, now } = attempt;
      if (crashed.length > 0) return hint(`This goal needs all servers. Restart ${crashed[0]}.`);
      const [first, ...others] = now.servers();
      const hasTwoPairs = others.some((partner) => {
        const [third, fourth] = others.filter((name) => name !== partner);
        return now.isLinked(first, partner) && now.isLinked(third, fourth);
      });
      if (!hasTwoPairs) {
        return hint("Each pair needs its own link, and no two such links remain. Repair one.");
      }
      const cutCount = attempt.cutLinks().length;
      if (cutCount < 4) return next(`Cut links between the pairs: ${cutCount} of 4.`);
      if (attempt.leader || !attempt.isAtRest) return next("Watch both pairs.");
      return solved(
        "All four servers run, but each pair has only two of the three votes it needs.",
      );
    },
  },
  sources: {
    "stepping down": "source/crates/raft/src/leader.rs.html#fn.quorum_deadline",
    "replacing entries": "source/crates/raft/src/follower.rs.html#fn.append_entries",
  },
};
