/** @type {import("../types").Lesson} */
export default {
  name: "figure-8",
  title: "Figure 8: a majority is not enough",
  summary: "The subtlest rule of the Raft paper, with and without a bug.",
  runs: {
    *"figure-8"(start) {
      const request = start.next("Request", { what: /^put x/ });
      const crash = request.next("Crash", { node: "server1" });
      const index = crash.state().last;
      const rival = crash.next("BecameLeader", { node: "server5", term: 2 });
      const leader = rival.next("BecameLeader", { node: "server1", term: 3 });
      const majority = leader.next("AppendAnswer", { node: "server3", matched: index }).arrival();
      const secondCrash = majority.next("Crash", { node: "server1" });
      const winner = secondCrash
        .next("Crash", { node: "server2" })
        .next("BecameLeader", { node: "server5", term: 4 });
      yield {
        event: crash.expect((it) => it.holders(index, /x,/) === "server1,server2"),
        view: [request],
        text: `This run follows Figure 8 of the Raft paper: watch row ${index} of the logs. In term
          1, server1 replicates a put of x only to server2, and crashes.`,
      };
      yield {
        event: rival
          .next("Crash", { node: "server5" })
          .expect((it) => it.holders(index, /no-op/) === "server5"),
        view: [crash],
        text: `server5 wins term 2, and stores a different entry at index ${index}. It crashes
          before any other server receives that entry.`,
      };
      secondCrash.expect((it) => it.state().commit < index);
      yield {
        event: majority.expect((it) => it.holders(index, /x,/) === "server1,server2,server3"),
        view: [leader, secondCrash],
        text: `server1 returns, wins term 3, and copies the put to server3, so three of five
          servers have it. Yet it does not commit: a leader counts replicas only for entries of its
          own term.`,
      };
      yield {
        event: winner.until((it) => it.holders(index, /no-op/).split(",").length === 5),
        view: [leader],
        text: `server1 and server2 crash, and server5 wins because its last entry has a higher term
          than the put. It overwrites the put everywhere, which is safe only because the put was
          not committed.`,
      };
    },
    *"figure-8-bug"(start) {
      const index = start.next("Crash", { node: "server1" }).state().last;
      yield {
        event: start
          .violation("commits-own-term")
          .expect(
            (it) =>
              it.state("server1").commit === index && it.holders(index, /no-op/) === "server5",
          ),
        view: [start.next("BecameLeader", { node: "server1", term: 3 })],
        text: `This is step 3 again, but server1 also counts replicas of older entries, and commits
          a put that server5 could still overwrite. The simulator checks every commit, and stops the
          run here.`,
      };
    },
  },
  exercise: {
    text: `Crash a leader, and find the first entry of the next term. How does this no-op help to
      commit older entries?`,
    link: "simulator.html#servers=5",
  },
  rules: {
    "the commit rule": "source/crates/raft/src/leader.rs.html#fn.advance_commit",
    "the bug": "source/bugs/commit-old-term-by-counting.patch.html",
    "the check": "source/crates/sim/src/checks/consensus/commitment.rs.html#fn.check_own_term",
  },
};
