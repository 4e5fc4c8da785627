// Each update of these runs may find another seed, so the steps assume nothing about their faults.

/** @param {import("../events.js").RunEvent} start */
function inspect(start) {
  const { history } = start;
  const { operations, violations, count } = history.run;
  start.violation("exactly-once");
  const operation = operations[violations[0].operations[0]];
  const attempt = { node: history.name(operation.client), operation: operation.number };
  const request = start.next("Request", attempt);
  const faults = Array.from({ length: count }, (_, event) => history.kind(event)).filter(
    (kind) => kind === "Fault",
  );
  return {
    request,
    retry: request.next("Request", attempt),
    end: start.until(({ index }) => index === count - 1),
    size: `client operations: ${operations.length}, faults and repairs: ${faults.length}`,
  };
}

/**
 * Returns the indexes of the first request that the committed log contains twice, or throws.
 * @param {import("../events.js").RunEvent} end
 */
function duplicates(end) {
  const { history } = end;
  const seen = new Map();
  for (let index = 1; index <= end.state().commit; index++) {
    const text = history.entry(history.run.node[end.index], index, end.index)?.text;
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
        event: start.next("Request"),
        view: [start, end],
        text: `These servers no longer recognize a retried request. To find such bugs, the
          simulator derives clients, delays and faults from a number, the seed, and tries one seed
          after another.`,
      };
      yield {
        event: end,
        view: [start],
        text: `Seed ${start.history.run.seed} fails, and does so on every replay: a request of
          ${request.node} was executed twice. But most of this run is irrelevant (${size}).`,
      };
    },
    *"shrunk-bug"(start) {
      const { request, retry, end, size } = inspect(start);
      const indexes = duplicates(end).join(" and ");
      yield {
        event: request.expect((it) => it.history.run.operations.length < 10),
        view: [start, end],
        text: `The shrinker removes operations and faults from the run's plan, and keeps each
          removal after which the same check fails. Little remains (${size}).`,
      };
      yield {
        event: retry,
        view: [request, end],
        text: `Now the cause is visible: ${retry.node} gets no result for “${retry.fields.what}”,
          and sends it again. It cannot know whether its first attempt has reached the log.`,
      };
      yield {
        event: end,
        view: [request],
        text: `The request is committed as entries ${indexes}, and the servers execute the
          duplicate instead of returning the first result. Once the bug is fixed, this small plan
          is the basis of a regression test.`,
      };
    },
  },
  exercise: {
    text: `In a terminal, run “kvraft sim --example stale-read --shrink”, and open the page that
      it names. Which faults remain?`,
  },
  rules: {
    "the bug": "source/bugs/dedup-off.patch.html",
    deduplication: "source/crates/kv/src/state/sessions.rs.html",
    shrinking: "source/crates/sim/src/search/sweep/minimize.rs.html",
  },
};
