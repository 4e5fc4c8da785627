// Each update of these runs may find another seed, so the steps assume nothing about their faults.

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
    question: `Find the fewest clicks that make a server delete a put from its log. While you
      click, “Pause” stops the clock.`,
    answer: `Four clicks are enough. Cut both links of the leader, and send it a put at once. Wait
      for a new leader, and then repair the link between the two. Each click is needed, so the run
      cannot shrink further. To watch the simulator shrink a run, use
      “kvraft sim --example stale-read --shrink”.`,
    servers: 3,
    hasLog: true,
  },
  sources: {
    "the bug": "source/bugs/dedup-off.patch.html",
    deduplication: "source/crates/kv/src/state/sessions.rs.html",
    shrinking: "source/crates/sim/src/search/sweep/minimize.rs.html",
  },
};
