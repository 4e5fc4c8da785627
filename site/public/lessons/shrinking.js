// Each update of these runs may find another seed, so the steps assume nothing about their faults.

import { SEND_PUT_NOW, hint, next, solved, storedPuts } from "../goals.js";
import { isPut } from "../moves.js";

/** The goal of the exercise. */
const CLICK_COUNT_MAX = 4;

/**
 * Returns the puts that a truncation removes from its server's disk.
 * @param {import("../events.js").RunEvent} truncation
 */
function findDeletedPuts(truncation) {
  const { node, time, fields } = truncation;
  const puts = storedPuts(truncation.at(time - 1), node);
  const deleted = puts.filter(({ index }) => index >= Number(fields.first));
  return deleted.map(({ text }) => ({ node, text, time }));
}

/** @param {import("../events.js").RunEvent} event */
function hasUnsyncedPut(event) {
  const { durable, last } = event.state();
  return last > durable && /^Put/.test(event.entry(last)?.text ?? "");
}

/** @param {import("../events.js").RunEvent} start */
function inspect(start) {
  const { history } = start;
  const { operations, violations } = history.run;
  start.violation("exactly-once");
  const operation = operations[violations[0].operations[0]];
  const attempt = { node: history.name(operation.client), operation: operation.number };
  const request = start.next("Request", attempt);
  return {
    request,
    retry: request.next("Request", attempt),
    end: start.end(),
    size: `client operations: ${operations.length}, faults and repairs: ${start.all("Fault").length}`,
  };
}

/**
 * Returns the indexes of the first request that the committed log contains twice, or throws.
 * @param {import("../events.js").RunEvent} end
 */
function duplicates(end) {
  const seen = new Map();
  for (let index = 1; index <= end.state().commit; index++) {
    const text = end.entry(index)?.text;
    if (seen.has(text)) return [seen.get(text), index];
    if (text?.includes("session=")) seen.set(text, index);
  }
  throw new Error("no request is committed twice");
}

/** @type {import("../types").Lesson} */
export default {
  name: "shrinking",
  title: "From a failing seed to a small plan",
  summary: "Random runs find a bug, and shrinking explains it.",
  runs: {
    *"seed-bug"(start) {
      const { request, end, size } = inspect(start);
      yield {
        event: start.next("BecameLeader"),
        text: `These servers no longer recognize a request that a client sends again. To find such
          bugs, the simulator derives a plan of requests and faults from a number, the seed.`,
      };
      yield {
        event: end,
        culprit: end.node,
        text: `Seed ${start.history.run.seed} fails, and does so on every replay: a request of
          ${request.node} was executed twice. But most of this run is irrelevant (${size}).`,
      };
    },
    *"shrunk-bug"(start) {
      const { request, retry, end, size } = inspect(start);
      const logs = duplicates(end);
      yield {
        event: request.expect((it) => it.history.run.operations.length < 10),
        text: `The simulator shrinks the plan: it removes one part after another, as long as the
          same check still fails. Little remains (${size}).`,
      };
      yield {
        event: request,
        logs,
        arrows: [request.arrow()],
        text: `In the shrunk run, ${request.node} sends a request with generated data. Any server
          accepts requests: a follower forwards them to the leader.`,
      };
      yield {
        event: retry,
        logs,
        arrows: [retry.arrow()],
        text: `Because of a fault, ${retry.node} gets no result, and sends the request again. It
          cannot know whether its first attempt has reached the log.`,
      };
      yield {
        event: end,
        logs,
        culprit: end.node,
        text: `The request is committed as entries ${logs.join(" and ")}, and is executed twice. A
          correct server recognizes the duplicate, and returns the first result instead.`,
      };
    },
  },
  exercise: {
    question: `Make a server delete a put from its disk, with at most four clicks. “Pause” and
      “Skip” do not count.`,
    answer: `Cut both links of the leader, and send it a put. Wait for a new leader, and then repair
      the link between the two. Without any one of these clicks, no put is deleted, so the run
      cannot shrink further. To watch the simulator shrink a run, use
      “kvraft sim --example stale-read --shrink”.`,
    servers: 3,
    hasLog: true,
    check(attempt) {
      const { moves } = attempt;
      const [deletion] = attempt.find("LogTruncated").flatMap(findDeletedPuts);
      if (deletion) {
        const { node, text, time } = deletion;
        const count = moves.filter((move) => move.time <= time).length;
        const fact = `${node} has deleted “${text}” from its disk, after ${count} clicks.`;
        if (count <= CLICK_COUNT_MAX) return solved(fact);
        return hint(`${fact} Start again, and leave out each click that is not needed.`);
      }
      if (attempt.find("Crash").some(hasUnsyncedPut)) {
        return hint("That put was only in memory when its server crashed. Start again.");
      }
      if (attempt.isLeaderStranded()) return SEND_PUT_NOW;
      const put = attempt.uncommittedPut();
      if (put && (put.server !== attempt.leader || !attempt.hasQuorum())) {
        return next(`“${put.text}” is not committed. A leader that lacks it must reach
          ${put.server}.`);
      }
      const isPutLast = moves.slice(-1).some(isPut);
      if (!isPutLast) return next("A leader must store a put while it has no majority.");
      if (!attempt.isAtRest) return next("Watch the logs.");
      return hint("No server is left with an uncommitted put, and only such a put can be deleted.");
    },
  },
  sources: {
    "the bug": "source/bugs/dedup-off.patch.html",
    deduplication: "source/crates/kv/src/state/sessions.rs.html",
    shrinking: "source/crates/sim/src/search/sweep/minimize.rs.html",
  },
};
