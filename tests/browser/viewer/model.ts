// A recorded run as the Rust decoder reads it, and what the viewer must derive from it.
// Nothing here uses the viewer's code.

import { readFileSync } from "node:fs";
import { RECORDED } from "./page";

export { RECORDED };

export interface Event {
  at: number;
  node: number;
  kind: string;
  fields: { name: string; value: string | number }[];
  cause: number | null;
  fate: string | null;
  changes: Untyped[];
}

interface Run {
  title: string;
  nodes: { name: string; kind: string }[];
  events: Event[];
  bands: unknown[];
  operations: Untyped[];
}

export const run: Run = JSON.parse(readFileSync(RECORDED.replace(/html$/, "json"), "utf8"));

/** Yields the states of all servers after each event, by replaying the changes. */
export function* replay() {
  const servers = run.nodes.map(() => ({
    role: "follower",
    power: "down",
    term: 0,
    vote: "none",
    leader: "none",
    first: 1,
    last: 0,
    durable: 0,
    commit: 0,
    applied: 0,
    log: [] as string[],
  }));
  const name = (node: number | null) => (node === null ? "none" : run.nodes[node].name);
  for (const event of run.events) {
    const state = servers[event.node];
    for (const [kind, value] of event.changes.flatMap((change) =>
      Object.entries<Untyped>(change),
    )) {
      if (kind === "vote" || kind === "leader") state[kind] = name(value);
      else if (kind === "log-append") state.log.push(`${value.index}@${value.term}`);
      else if (kind === "log-cut") state.log.splice(value.from - state.first);
      else if (kind === "log-first") {
        state.log.splice(0, value - state.first);
        state.first = value;
      } else if (kind in state) Object.assign(state, { [kind]: value });
    }
    state.last = state.first + state.log.length - 1;
    yield servers.filter((_, node) => run.nodes[node].kind === "server");
  }
}

/**
 * Computes an event's causal cone from vector clocks: for each node, the last event that happens
 * before it and the first that happens after it.
 */
export function cone(event: number) {
  const newest = run.nodes.map(() => run.nodes.map(() => 0));
  const clocks: number[][] = [];
  for (const { node, cause } of run.events) {
    const sent = clocks[cause ?? -1] ?? [];
    newest[node] = newest[node].map((own, at) =>
      Math.max(own + Number(at === node), sent[at] ?? 0),
    );
    clocks.push(newest[node]);
  }
  const before = run.nodes.map(() => -1);
  const after = run.nodes.map(() => Infinity);
  const origin = run.events[event].node;
  run.events.forEach(({ node }, other) => {
    if (clocks[other][node] <= clocks[event][node]) before[node] = other;
    if (clocks[other][origin] >= clocks[event][origin]) after[node] = Math.min(after[node], other);
  });
  return { before, after };
}
