/** @type {import("../types").Lesson} */
export default {
  name: "failover",
  title: "The leader fails",
  summary: "A coordinator speeds up the failover, but the servers still vote.",
  runs: {
    *failover(start) {
      const pause = start.next("Pause", { node: "server1" });
      const { commit, term } = pause.state();
      const detection = pause.next("CoordinatorSawFailure", { what: /^server 1 / });
      const leader = detection.next("BecameLeader");
      const hint = detection.next("CoordinatorHint", {
        what: RegExp(`^server ${leader.node.at(-1)} `),
      });
      const follower = leader
        .next("Resume")
        .next("BecameFollower", { node: "server1", leader: leader.node });
      const view = [pause, leader];
      yield {
        event: pause.expect((it) => it.state().role === "leader"),
        view,
        text: `The leader, server1, freezes after committing “color = blue”. Its connections stay
          open, so on their own the followers would wait for an election timeout of at least a
          second.`,
      };
      yield {
        event: detection,
        view,
        text: `This cluster also has a coordinator (“coord”), an optional process to which all
          servers report. It notices the missing reports after
          ${detection.millisecondsSince(pause)} ms.`,
      };
      yield {
        event: hint.expect((it) => it.time < leader.time),
        view,
        text: `The coordinator compares the remaining logs, and prompts ${leader.node} to campaign.
          This is only a hint: a wrong one cannot create a second leader, because votes decide.`,
      };
      yield {
        event: leader.expect(
          (it) => it.millisecondsSince(pause) < 800 && it.holders(commit, /blue/).includes(it.node),
        ),
        view,
        text: `${leader.node} wins term ${leader.fields.term}, ${leader.millisecondsSince(pause)}
          ms after the failure. Its log contains the committed write, and it appends an empty entry
          (a no-op) to begin its term.`,
      };
      yield {
        event: follower.expect((it) => it.state().term > term),
        view,
        text: `server1 resumes, receives messages with a higher term, and follows ${leader.node}. It
          could not have committed a new write, because a majority now rejects its old term.`,
      };
    },
  },
  exercise: {
    text: "Pause the leader of a cluster that has no coordinator. How long does its failover take?",
    link: "simulator.html#servers=5",
  },
  rules: {
    "the coordinator": "source/crates/coord/src/coordinator.rs.html",
    "handling a hint": "source/crates/raft/src/follower.rs.html#fn.on_leader_suspected",
  },
};
