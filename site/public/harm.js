// The steps that several broken rules share: how a run ends for the clients.

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {import("./types").Step} Step */

/**
 * Finds the confirmed put and the later read that has missed it, or throws.
 * @param {RunEvent} start
 */
export function findHarm(start) {
  const { operations, violations } = start.history.run;
  const [put, get] = violations.at(-1)?.operations.map((index) => operations[index]) ?? [];
  if (!get) throw new Error("the run harms no client");
  const [write, read] = [put, get].map(({ client, number }) =>
    start.next("Request", { node: start.history.name(client), operation: number }),
  );
  const done = write.next("Reply", { to: write.node, what: "done" });
  read.expect((it) => it.time > done.arrival().time);
  const [, pair] = /^(\S+=\S+)/.exec(get.answer) ?? [];
  return {
    write,
    done,
    read,
    response: read.next("Reply", { to: read.node, what: "done" }),
    /** The put's entry. */
    index: done.state().commit,
    result: pair?.replace("=", " = ") ?? "not found",
  };
}

/**
 * Returns the last step of a rule, in which a client reads the key.
 * @param {ReturnType<typeof findHarm>} harm
 * @param {number[] | undefined} logs
 * @param {string} conclusion
 * @returns {Step}
 */
export function showHarm({ response, result }, logs, conclusion) {
  return {
    event: response,
    logs,
    arrows: [response.arrow(result)],
    culprit: response.node,
    text: `Afterwards, a client reads x from ${response.node}, and gets “${result}”. ${conclusion}`,
  };
}

/**
 * Yields the last steps of a run in which server1 and server2 lead the same term.
 * @param {RunEvent} start
 * @returns {Iterable<Step>}
 */
export function* showTwoLeaders(start) {
  const harm = findHarm(start);
  const { done, index, response } = harm;
  const logs = [index - 1, index];
  const { term } = done.state();
  /** @param {RunEvent} event */
  const hasTwoLeaders = (event) =>
    event.servers((it) => it.role === "leader" && it.term === term).join() === "server1,server2";
  yield {
    event: done.expect(hasTwoLeaders).expect((it) => it.holders(index, /x,/) === "server2,server3"),
    logs,
    arrows: [done.arrow()],
    text: `Term ${term} now has two leaders. server2 commits “x = 1” with server3, and the client
      receives “done”.`,
  };
  const follower = done
    .next("Start", { node: "server3" })
    .next("BecameFollower", { node: "server3", leader: "server1" });
  yield {
    event: follower.expect(hasTwoLeaders),
    logs,
    arrows: [{ from: "server1", to: "server3", label: `I lead term ${term}` }],
    text: `server3 restarts, and so forgets which server leads this term. It is now connected only
      to server1, and follows that leader.`,
  };
  response.expect(hasTwoLeaders).expect((it) => it.node === "server1");
  // The logs are omitted: server1 has added a no-op with the put's index and term, and a recording
  // cannot tell such entries apart.
  yield showHarm(harm, undefined, "server1 leads a majority, but its log lacks the write.");
}
