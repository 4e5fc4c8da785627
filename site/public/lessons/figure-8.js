import { SEND_PUT_NOW, hint, next, solved, storedPuts } from "../goals.js";

/**
 * Judges an attempt whose leader has a majority, and has inherited no uncommitted put.
 * @param {import("../goals.js").Attempt} attempt
 */
function judgeHealthyCluster(attempt) {
  const victory = attempt.find("BecameLeader").at(-1);
  const reply = attempt.find("Reply").findLast((it) => it.fields.what === "done");
  const latest = Math.max(victory?.time ?? 0, reply?.time ?? 0);
  const isNews = attempt.moves.every(({ time }) => time <= latest);
  if (!isNews) return next("Leave the leader without a majority.");
  if (reply?.time === latest) {
    return hint("That put was committed in its own term. Keep the next one from a majority.");
  }
  return hint("This leader has inherited no uncommitted put. Crash every running follower.");
}

/** @type {import("../types").Lesson} */
export default {
  name: "figure-8",
  title: "Figure 8: a majority is not enough",
  summary: "The subtlest rule of the Raft paper, with and without a bug.",
  runs: {
    *"figure-8"(start) {
      const append = start.next("Request", { what: /^put x/ }).next("Append", { to: "server2" });
      const index = append.state().last;
      const logs = [index, index + 1];
      const stored = append.next("AppendAnswer", { node: "server2", matched: index });
      yield {
        event: stored.expect((it) => it.holders(index, /x,/) === "server1,server2"),
        logs,
        arrows: [append.arrow("append x")],
        text: `This run cuts links to decide who wins each election, as in Figure 8 of the Raft
          paper. At first, server1 can reach only server2, and copies a put of x to it.`,
      };
      const rival = stored
        .next("Crash", { node: "server1" })
        .next("BecameLeader", { node: "server5", term: 2 });
      const votes = rival.votes();
      yield {
        event: votes[1],
        logs,
        arrows: votes.map((vote) => vote.arrow("vote")),
        text: `server1 crashes, and the cut links leave only server5 in reach of a majority. server3
          and server4 lack x too, so they can vote for server5.`,
      };
      const crash = rival.next("Crash", { node: "server5" });
      yield {
        event: crash.expect((it) => it.holders(index, /no-op/) === "server5"),
        logs,
        text: `server5 wins term 2, and stores its no-op as entry ${index}. It is cut off and
          crashes before any other server receives that entry.`,
      };
      const leader = crash.next("BecameLeader", { node: "server1", term: 3 });
      yield {
        event: leader,
        logs,
        arrows: leader.votes().map((vote) => vote.arrow("vote")),
        text: `server1 restarts, and its link to server3 is repaired, while the other cuts remain.
          It wins term 3, and appends its own no-op after x.`,
      };
      const majority = leader.next("AppendAnswer", { node: "server3", matched: index });
      const secondCrash = majority.arrival().next("Crash", { node: "server1" });
      secondCrash.expect((it) => it.state().commit < index);
      yield {
        event: majority.expect((it) => it.holders(index, /x,/) === "server1,server2,server3"),
        logs,
        arrows: [majority.arrow("stored x")],
        text: `server3 receives x just before its link is cut again, so a majority has x. Yet
          server1 does not commit it: a leader counts copies only for entries of its own term.`,
      };
      const winner = secondCrash
        .next("Crash", { node: "server2" })
        .next("BecameLeader", { node: "server5", term: 4 });
      yield {
        event: winner,
        logs,
        arrows: winner.votes().map((vote) => vote.arrow("vote")),
        text: `server1 and server2 crash, all links heal, and server5 returns and wins. Even server3
          votes for it: a log that ends in term 2 counts as newer than one that ends in term 1.`,
      };
      yield {
        event: winner.until((it) => it.holders(index, /no-op/).split(",").length === 5),
        logs,
        text: `Once all servers are back, server5 has overwritten x everywhere, although a majority
          had stored it. This is safe only because x was never committed.`,
      };
    },
    *"figure-8-bug"(start) {
      const index = start.next("Crash", { node: "server1" }).state().last;
      const commit = start.violation("commits-own-term");
      commit.expect((it) => it.state("server1").commit === index);
      yield {
        event: commit.expect((it) => it.holders(index, /no-op/) === "server5"),
        logs: [index, index + 1],
        culprit: "server1",
        text: `Here is step 5 without that rule, and with the same cut links: server1 commits x,
          which server5 can still overwrite. The simulator checks every commit, and stops the run.`,
      };
    },
  },
  exercise: {
    question: `Crash both followers, and send a put. Then get it committed in a later term. How does
      the no-op help?`,
    answer: `Restart a follower: the server with the put wins the next term, and appends a no-op. The
      no-op is from the leader's own term, so the leader may count its copies. Once a majority has
      it, no server that lacks it can win an election. Committing it therefore commits all entries
      before it, without waiting for a client's next write.`,
    servers: 3,
    hasLog: true,
    check(attempt) {
      const { leader, now } = attempt;
      const victory = attempt.find("BecameLeader").findLast((it) => it.node === leader);
      if (victory) {
        const committedBefore = attempt.committedIndex(victory);
        const put = storedPuts(victory, victory.node).find(({ index }) => index > committedBefore);
        if (put && now.state(leader).commit >= put.index) {
          return solved(`${leader} counted the copies of its no-op of term ${victory.fields.term},
            and so also committed “${put.text}” of term ${put.term}.`);
        }
        if (put && attempt.hasQuorum()) return next("Watch the no-op.");
      }
      if (attempt.hasQuorum()) return judgeHealthyCluster(attempt);
      const put = attempt.uncommittedPut();
      if (put) {
        const task = leader ? `Wait until ${leader} steps down` : "Now bring a majority back";
        return next(`“${put.text}” is stored, but not committed. ${task}.`);
      }
      if (attempt.isLeaderStranded()) return SEND_PUT_NOW;
      if (leader || !attempt.isAtRest) return next("Watch the logs.");
      return hint("Only a leader appends a put, and there is none. Bring a majority back.");
    },
  },
  sources: {
    "the commit rule": "source/crates/raft/src/leader.rs.html#fn.advance_commit",
    "the bug": "source/bugs/commit-old-term-by-counting.patch.html",
    "the check": "source/crates/sim/src/checks/consensus/commitment.rs.html#fn.check_own_term",
  },
};
