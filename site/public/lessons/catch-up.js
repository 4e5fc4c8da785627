import { hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "catch-up",
  title: "A server catches up",
  summary: "A restarted follower receives the entries that it missed.",
  runs: {
    *"catch-up"(start) {
      const crash = start.next("Crash", { node: "server3" });
      const { durable, term } = crash.state();
      const logs = [durable + 1, durable + 2, durable + 3];
      yield {
        event: crash.expect((it) => it.state().role === "follower"),
        logs,
        text: `The follower server3 loses power. At this moment, its log ends at entry ${durable}.`,
      };
      const restart = crash.next("Start", { node: "server3" });
      const reply = restart.latest("Reply", { node: "server1", what: "done" });
      yield {
        event: reply.expect((it) => it.state().commit === durable + 3),
        logs,
        arrows: [reply.arrow()],
        text: `The other two servers are still a majority, and commit three puts for a client.`,
      };
      yield {
        event: restart.expect((it) => it.state().last === durable),
        logs,
        text: `server3 restarts, and recovers its term, vote and log from disk. It lacks the three
          new entries.`,
      };
      const append = restart.next("Append", { to: "server3", prev: durable, entries: 3 });
      yield {
        event: append,
        logs,
        arrows: [append.arrow(`append after entry ${durable}`)],
        text: `The leader sends them, with the number and term of the entry before them. A follower
          accepts entries only if it has that previous entry, so logs never have gaps.`,
      };
      const applied = append.until((it) => it.state("server3").applied === durable + 3);
      yield {
        event: applied.expect((it) => it.state().term === term),
        logs,
        text: `server3 applies the entries in order, and has caught up. Had the leader already
          discarded them to save space, it would have sent a snapshot: a copy of its data.`,
      };
    },
  },
  exercise: {
    question: `Crash all three servers, and then restart them. Is any committed entry missing?`,
    answer: `No. Each committed entry was on at least two disks. The new leader needs a vote from
      one of those two servers, and gets it only if it has the entry too.`,
    servers: 3,
    hasLog: true,
    check(attempt) {
      const { crashed, now } = attempt;
      const objection = attempt.objectToCuts();
      if (objection) return objection;
      const outage = attempt
        .find("Crash")
        .findLast((it) => it.servers(({ power }) => power !== "down").length === 0);
      if (!outage) {
        const restart = attempt.find("Start").at(-1);
        if (!restart || crashed.includes(restart.node)) return next("Crash every running server.");
        return hint(
          `${restart.node} restarted too early. All three must be down at the same time.`,
        );
      }
      if (crashed.length > 0) return next("Now restart every server.");
      const index = attempt.committedIndex(outage);
      const isBehind = now.servers(({ commit }) => commit < index).length > 0;
      if (isBehind || !attempt.leader || !attempt.isAtRest) return next("Watch the logs.");
      return solved(`The log was committed up to entry ${index}, and every server has all of these
        entries.`);
    },
  },
  sources: {
    "sending entries": "source/crates/raft/src/replicate.rs.html#fn.send_appends",
    "matching logs": "source/crates/raft/src/follower.rs.html#fn.on_append",
  },
};
