// What happened in a run, in the few lines that a person would tell it in: broken rules, elections,
// crashes, partitions. The verdict leads to this list, and two keys go from one to the next.

import { counted, formatCount, formatSpan, formatTime, make, upperBound } from "viewer/base.js";
import { fieldOf } from "viewer/decode.js";
import { withResult } from "viewer/operations.js";
import { failureName } from "viewer/rules.js";

/** Kinds of moments, in the order of their buttons, and what one of them is called. */
const GROUPS = {
  "broken rules": "broken rule", elections: "election", "lost majorities": "lost majority",
  crashes: "crash", restarts: "restart", pauses: "pause", partitions: "partition",
  "clock faults": "clock fault", "disk faults": "disk fault", "injected faults": "injected fault",
  "cut logs": "cut log", "member changes": "member change", operations: "operation",
};

/** The group of each kind of band that is a moment. */
const OF_BANDS = { pause: "pauses", partition: "partitions", clock: "clock faults", disk: "disk faults" };

/** Up to so many operations are moments: such a plan was written to see its answers. */
const OPERATIONS_MAX = 20;

/** Rows that are shown around the current one. */
const ROWS = 120;

/** Moments that come from events: the group, and what is said of the event's node. */
const OF_EVENTS = {
  BecameLeader: ["elections", (run, event) => `leads term ${fieldOf(run, event, "term") ?? "unknown"}`],
  QuorumLost: ["lost majorities", () => "steps down: it hears no majority"],
  Crash: ["crashes", () => "crashes"],
  Kill: ["crashes", () => "is killed"],
  Panic: ["crashes", () => "panics"],
  Stop: ["crashes", () => "stops"],
  DiskFailed: ["crashes", () => "ends: its disk has failed"],
  StartFailed: ["crashes", () => "cannot start"],
  Start: ["restarts", () => "starts again"],
  ServerStart: ["restarts", () => "starts again"],
  LogTruncated: ["cut logs", (run, event) =>
    `drops uncommitted entries from ${fieldOf(run, event, "first") ?? fieldOf(run, event, "FirstIndex")} on`],
  MembersChanged: ["member changes", () => "change"],
};

/** All moments of a run, by time: { at, event, group, who, what, operation }; those of no event have -1. */
export function momentsOf(history) {
  const { run } = history;
  const moments = [];
  const lasts = downTimes(history);
  const changes = new Set();
  const started = new Set();
  for (const event of history.marks) {
    const kind = history.kind(event);
    // Most faults of a chaos run hit requests, so no band or other event shows them.
    if (kind === "Fault" && !history.hasLogs) {
      moments.push({ at: run.at[event], event, group: "injected faults", who: "injected", what: fieldOf(run, event, "what") });
    }
    if (!Object.hasOwn(OF_EVENTS, kind)) continue;
    const [group, say] = OF_EVENTS[kind];
    const [at, node] = [run.at[event], run.node[event]];
    // Every server starts once, unless it was running when the recording began.
    const isFirst = !started.has(node);
    if (/Start$/.test(kind) || group === "crashes") started.add(node);
    if (/Start$/.test(kind) && isFirst) continue;
    if (group === "member changes") {
      const index = fieldOf(run, event, "index");
      if (changes.has(index)) continue;
      changes.add(index);
      const entry = history.entry(node, index, event)?.text.replace(/^members /i, "") ?? "";
      moments.push({ at, event, group, who: "members", what: `${say()}: ${entry}`.replace(/: (members)?$/i, "") });
      continue;
    }
    const down = lasts.get(`${node} ${at}`);
    const what = say(run, event) + (down === undefined ? "" : `, down ${down}`);
    moments.push({ at, event, group, who: history.name(node), what });
  }
  moments.push(...ofBands(history));
  if (run.operations.length <= OPERATIONS_MAX) moments.push(...ofOperations(history));
  // After the event that broke it.
  moments.push(...run.violations.map((one) => ({
    at: one.at, event: one.event ?? -1, group: "broken rules", who: failureName(one.check),
    what: one.summary ?? one.text,
  })));
  return moments.sort((left, right) => left.at - right.at);
}

/** How long a band lasted, in words. The length of one that has not ended is unknown. */
const lengthOf = ({ run, lastingUntil }, { from, to }) =>
  (to >= lastingUntil ? "from then on" : `for ${formatSpan(to - from, run.clock)}`);

/** How long each crash lasted, by node and time. */
function downTimes(history) {
  const bands = history.run.bands.filter((band) => band.kind === "crash");
  return new Map(bands.map((band) => [`${band.nodes[0]} ${band.from}`, lengthOf(history, band)]));
}

/** Pauses, partitions, and faults of clocks and disks: what hits several servers alike is one. */
function ofBands(history) {
  const { run } = history;
  const moments = new Map();
  for (const { kind, nodes, from, to, text } of run.bands) {
    if (!OF_BANDS[kind] || from === to) continue;
    const key = `${from} ${to} ${text}`;
    const names = moments.get(key)?.names ?? new Set();
    for (const node of nodes) names.add(history.name(node));
    moments.set(key, { group: OF_BANDS[kind], names, from, to, text });
  }
  return [...moments.values()].map(({ group, names, from, to, text }) => {
    const [is, has, receives] = names.size === 1 ? ["is", "has", "receives"] : ["are", "have", "receive"];
    const what = / faults$/.test(group) ? `${has} a ${GROUPS[group]}: ${text}`
      : text.replace(/^(cut|paused)/, `${is} $1`).replace("receives", receives);
    return {
      at: from, event: -1, group, who: [...names].join(", "),
      what: `${what}, ${lengthOf(history, { from, to })}`,
    };
  });
}

const ofOperations = (history) => history.run.operations.map((operation) => {
  const { client, from } = operation;
  const what = withResult(operation);
  return { at: from, event: -1, group: "operations", who: history.name(client), what, operation };
});

/**
 * Place of the moment that `chosen` is, if that is of this time, or else of the last one that is not
 * after `time`; -1 if there is none.
 */
function placeAt(moments, time, chosen) {
  const place = chosen?.at === time ? moments.indexOf(chosen) : -1;
  return place >= 0 ? place : upperBound(moments.map((moment) => moment.at), time) - 1;
}

/** The moment after the one that is looked at, or before it; undefined if there is none. */
export function neighbour(moments, time, chosen, isForward) {
  const place = placeAt(moments, time, chosen);
  if (isForward) return moments[place + 1];
  return moments[moments[place]?.at < time ? place : place - 1];
}

/**
 * The panel. `chosen` is the moment that was gone to last, `hidden` has the groups that are left out;
 * `go` leads to a moment, `toggle` shows or hides a group.
 */
export function momentsPanel(stage, { now, chosen, hidden, isLive }, go, toggle) {
  const { run, history } = stage;
  const shown = history.moments.filter((moment) => !hidden.has(moment.group));
  const place = placeAt(shown, now, chosen);
  const from = Math.max(Math.min(place - ROWS / 2, shown.length - ROWS), 0);
  const rows = shown.slice(from, from + ROWS).map((moment, number) =>
    row(run, moment, from + number === place, go));
  const more = (count, text) =>
    (count > 0 ? make("p", { class: "hint" }, counted(count, text)) : null);
  const parts = [
    make("div", { class: "head" }, make("h2", {}, "What happened"),
      groupButtons(history.moments, hidden, toggle)),
    more(from, "earlier moment"),
    rows.length > 0 ? make("ol", { class: "moments" }, ...rows)
      : make("p", { class: "hint" }, "Nothing of this kind."),
    more(shown.length - from - rows.length, "later moment"),
  ];
  if (run.command) {
    parts.push(make("p", { class: "hint" }, "To run it again: ", make("code", {}, run.command)));
  } else if (isLive) {
    parts.push(make("p", { class: "hint" }, "To run it again with your faults and requests, click “Save plan”, and run ",
      make("code", {}, "kvraft sim --plan live.plan")));
  }
  return parts.filter(Boolean);
}

function groupButtons(moments, hidden, toggle) {
  const buttons = Object.entries(GROUPS).map(([group, one]) => {
    const count = moments.filter((moment) => moment.group === group).length;
    if (count === 0) return null;
    return make("button", { type: "button", class: "group", "aria-pressed": String(!hidden.has(group)),
      onclick: () => toggle(group) }, `${formatCount(count)} ${count === 1 ? one : group}`);
  });
  return make("p", { class: "groups" }, ...buttons);
}

function row(run, moment, isCurrent, go) {
  const { at, group, who, what } = moment;
  return make("li", {}, make("button", { type: "button", class: `moment ${group.replace(" ", "-")}`,
    "aria-current": isCurrent ? "true" : null, onclick: () => go(moment) },
  make("span", { class: "at" }, formatTime(at, run.clock, 1e6)),
  make("span", {}, make("strong", {}, who), ` ${what}`)));
}
