// What is known of a moment: the selected event, every server's state and log, a key's history.

import { counted, formatCount, formatSpan, formatTime, lowerBound, make } from "viewer/base.js";
import { CHANGE, FATE, fieldsOf, isReceive, isSend } from "viewer/decode.js";
import { UNKNOWN, isOff, roleAndTerm } from "viewer/history.js";
import { operationTables, resultOf, withResult } from "viewer/operations.js";
import { RULES, failureName } from "viewer/rules.js";
import { messagesOf, votesOf } from "viewer/story.js";
import { FIELDS, purposeOf, tell } from "viewer/words.js";

const STATE_ROWS = [
  ["role", "role"], ["power", "process"], ["term", "term"], ["vote", "vote"],
  ["leader", "its leader"], ["last", "last entry"], ["durable", "durable"],
  ["commit", "committed"], ["applied", "applied"],
];

/** Messages of an operation that are listed. */
const ATTEMPTS_MAX = 30;

/** Limits of the Key tab: links to keys, and log entries of one key. */
const KEY_LINKS_MAX = 100;
const ENTRIES_MAX = 500;

const exact = (run, event) => formatTime(run.at[event], run.clock, 1000);

/** What kind of thing an event is, in words. */
export function headline(history, event) {
  const { run } = history;
  const kind = history.kind(event);
  if (isReceive(run, event)) return `${kind} from ${history.name(run.node[run.cause[event]])}`;
  const target = history.target[event];
  if (target >= 0) return `${kind} to ${history.name(target)}`;
  return kind;
}

/** The panel of the selected event, or else of the last one. `go(event)` selects another. */
export function eventPanel(stage, isSelected, go, choose) {
  const { run, history, event } = stage;
  if (event < 0) return [make("p", { class: "hint" }, "Nothing has happened yet.")];
  const node = run.node[event];
  const parts = [
    isSelected ? null : hint("The last event up to this moment:"),
    make("h2", {}, headline(history, event)),
    make("p", { class: "where" },
      `${run.nodes[node].name} · ${exact(run, event)} · #${formatCount(event)}`),
  ];
  parts.push(...violationsAt(run, event), meaning(history, event), storyPart(stage, go));
  if (stage.cone) parts.push(hint("Blue: what happened before it. Orange: what came after, because of it. Grey: neither."));
  parts.push(fieldList(run, event), links(stage, go));
  if (history.servers[node]) {
    parts.push(stateTable(history, node, event));
    const progress = history.state(node, event).progress;
    if (progress.length) parts.push(progressTable(progress));
  }
  parts.push(keyButtons(stage, choose));
  return parts.filter(Boolean);
}

const hint = (text) => make("p", { class: "hint" }, text);

/** A broken rule: how it was broken, and what it demands. */
export function violationPart({ check, text, summary, operations }) {
  const rule = Object.keys(RULES).find((name) => text.startsWith(`${name}: `)) ?? check;
  return make("div", { class: "violation" },
    make("strong", {}, failureName(check)), make("p", {}, summary ?? text),
    RULES[rule] ? hint(`Rule “${rule}”: ${RULES[rule]}`) : null,
    // Without a rule or operations, the report is the only explanation.
    summary ? make("details", { open: !RULES[rule] && !operations?.length }, make("summary", { class: "hint" }, "Full report"), hint(text)) : null);
}

/** The banner above a failed run: the failure in one sentence, and a link to each operation involved. */
export function failureBanner(history, violation, choose) {
  const name = failureName(violation.check);
  const links = history.involvedIn(violation).map((operation) =>
    make("button", { class: "link", type: "button", onclick: () => choose(operation) },
      `${history.name(operation.client)} ${withResult(operation)}`));
  return [
    make("p", { class: "sentence" }, make("strong", {}, `${name[0].toUpperCase()}${name.slice(1)}: `),
      violation.summary ?? violation.text),
    make("p", { class: "links" }, ...links),
  ];
}

const violationsAt = (run, event) =>
  run.violations.filter((one) => one.event === event).map(violationPart);

/** What an event means, in words; of an election, who has voted. */
function meaning(history, event) {
  const says = tell(history, event);
  if (!says) return null;
  const kind = history.kind(event);
  return make("div", { class: "meaning" }, make("p", {}, `${says}.`),
    kind === "BecameLeader" ? votes(history, event) : null,
    purposeOf(kind) ? hint(purposeOf(kind)) : null);
}

function votes(history, event) {
  const { voters, count } = votesOf(history, event);
  if (voters.length < 2) return null;
  return make("p", {}, `It has ${voters.length} of ${count} votes: ${voters.join(", ")}. `
    + `A majority is ${Math.floor(count / 2) + 1}.`);
}

/** The steps that led to an event, with the time that each has taken: a message is one step. */
function storyPart(stage, go, named = null) {
  const { run, history, story, event } = stage;
  if (!story || story.length < 2) return null;
  const steps = story.filter((one, place) => run.cause[story[place + 1]] !== one);
  let last = run.at[story[0]];
  const spans = steps.map((step) => {
    const span = run.at[step] - last;
    last = run.at[step];
    return span;
  });
  const longest = Math.max(...spans);
  const rows = steps.map((step, place) => {
    const isCurrent = step === event || (isReceive(run, step) && run.cause[step] === event);
    const isLongest = spans[place] === longest && steps.length > 2 && run.clock !== "logical";
    const isAtOnce = spans[place] < 1000;
    const time = run.clock === "logical" || (place === 0 && isAtOnce)
      ? formatTime(run.at[step], run.clock, 1e6) : isAtOnce ? "" : `+${formatSpan(spans[place], run.clock)}`;
    return make("li", {}, make("button", { type: "button", class: "moment step",
      "aria-current": isCurrent ? "true" : null, title: exact(run, step), onclick: () => go(step) },
    make("span", { class: isLongest ? "at longest" : "at" }, time),
    make("span", {}, tell(history, step) ?? `${history.name(run.node[step])}: ${headline(history, step)}`)));
  });
  const end = story.at(-1);
  const title = named ?? (end === event ? "What led to it" : `What led to ${headline(history, end)}`);
  return make("section", {}, make("h3", {}, title), make("ol", { class: "moments" }, ...rows));
}

function fieldList(run, event) {
  const list = make("dl", { class: "fields" });
  for (const [name, value] of fieldsOf(run, event)) {
    if (name === "to" && isReceive(run, event)) continue;
    list.append(make("dt", {}, FIELDS[name] ?? name), make("dd", {}, String(value)));
  }
  // What was not simulated may have arrived where nobody wrote it down.
  const lost = run.seed === null ? "nothing is known of its arrival" : "lost on its way";
  const fates = {
    [FATE.DELIVERED]: "delivered", [FATE.LOST]: lost, [FATE.PENDING]: "still on its way at the end",
  };
  if (isSend(run, event)) {
    list.append(make("dt", {}, "message"), make("dd", {}, fates[run.fate[event]]));
  }
  return list.children.length ? list : null;
}

function links(stage, go) {
  const { run, history, event } = stage;
  const jump = (to, text) =>
    make("button", { class: "link", type: "button", onclick: () => go(to) }, text);
  const row = make("p", { class: "links" });
  const cause = run.cause[event];
  if (cause >= 0) {
    row.append(jump(cause, `sent by ${history.name(run.node[cause])} at ${exact(run, cause)}`));
  }
  const arrival = history.arrival[event];
  if (arrival >= 0) {
    row.append(jump(arrival,
      `arrives at ${history.name(run.node[arrival])} at ${exact(run, arrival)}`));
  }
  return row.children.length ? row : null;
}

/** The state of the event's server before and after it. */
function stateTable(history, node, event) {
  const before = history.state(node, event - 1);
  const after = history.state(node, event);
  const body = make("tbody");
  for (const [field, name] of STATE_ROWS) {
    if (before[field] === UNKNOWN && after[field] === UNKNOWN) continue;
    const differs = before[field] !== after[field];
    body.append(make("tr", { class: differs ? "differs" : null },
      make("th", { scope: "row" }, name),
      make("td", {}, String(before[field])),
      make("td", {}, String(after[field]))));
  }
  return make("table", { class: "state" },
    make("caption", {}, `State of ${history.name(node)}`),
    make("thead", {}, make("tr", {}, make("th", { scope: "col" }, ""),
      make("th", { scope: "col" }, "before"), make("th", { scope: "col" }, "after"))),
    body);
}

function progressTable(progress) {
  const rows = progress.map(({ peer, matched, next }) =>
    make("tr", {}, make("th", { scope: "row" }, peer),
      make("td", {}, String(matched)), make("td", {}, String(next))));
  return make("table", { class: "state" },
    make("caption", {}, "What it knows of its followers"),
    make("thead", {}, make("tr", {}, make("th", { scope: "col" }, ""),
      make("th", { scope: "col" }, "durable there"),
      make("th", { scope: "col" }, "next to send"))),
    make("tbody", {}, ...rows));
}

/** Buttons for the keys that an event is about. */
function keyButtons(stage, choose) {
  const { run, history, event } = stage;
  const keys = new Set();
  const { changes } = run;
  let row = lowerBound(changes.event, event);
  for (; row < changes.count && changes.event[row] === event; row++) {
    const key = run.strings[changes.key[row]];
    if (changes.kind[row] === CHANGE.APPEND && key) keys.add(key);
  }
  for (const [name, value] of fieldsOf(run, event)) {
    if (name === "key") keys.add(String(value));
    if (name !== "what") continue;
    for (const word of String(value).split(/[^\w-]+/)) if (history.keys.includes(word)) keys.add(word);
  }
  if (keys.size === 0) return null;
  return make("p", { class: "links" }, "Key: ", ...[...keys].map((key) =>
    make("button", { class: "link", type: "button", onclick: () => choose(key) }, key)));
}

/** The message that passes a client's request on to the leader, if its server sends one at once. */
function passedOn(history, request) {
  const { run } = history;
  const came = history.arrival[request];
  const next = came + 1;
  const isOn = came >= 0 && run.node[next] === run.node[came] && isSend(run, next)
    && /^(Forward|ReadRequest)$/.test(history.kind(next));
  return isOn ? [next] : [];
}

/** What a client has sent and heard while it waited, if it had to try again or got no answer. */
function attemptsPart({ run, history }, operation, go) {
  const own = messagesOf(history, operation).filter((event) => history.kind(event) !== "Operation");
  if (operation.outcome === "ok" && own.filter((event) => isSend(run, event)).length < 2) return null;
  const messages = own.flatMap((event) => [event, ...passedOn(history, event)]);
  const rows = messages.slice(0, ATTEMPTS_MAX).map((event) => {
    const arrival = history.arrival[event];
    const isLate = arrival >= 0 && run.at[arrival] > (operation.to ?? history.end);
    const fate = run.fate[event] === FATE.LOST && run.seed !== null ? " (lost on its way)"
      : isLate ? ` (arrives too late, at ${formatTime(run.at[arrival], run.clock, 1e6)})` : "";
    return make("li", {}, make("button", { type: "button", class: "moment step", onclick: () => go(event) },
      make("span", { class: "at" }, formatTime(run.at[event], run.clock, 1e6)),
      make("span", {}, `${tell(history, event) ?? headline(history, event)}${fate}`)));
  });
  if (rows.length === 0) return null;
  return make("section", {}, make("h3", {}, "What it tried"), make("ol", { class: "moments" }, ...rows),
    messages.length > rows.length ? hint(counted(messages.length - rows.length, "more message")) : null);
}

/** The panel of a client's operation. */
export function operationPanel(stage, operation, { go, goTime, choose }) {
  const { run, history } = stage;
  const time = (at) => formatTime(at, run.clock, 1000);
  const list = make("dl", { class: "fields" });
  const add = (name, value) => list.append(make("dt", {}, name), make("dd", {}, value));
  add("asked", time(operation.from));
  if (operation.point !== null) add("took effect", `${time(operation.point)}, index ${operation.index}`);
  // A chaos run does not know when a client gave up, and records no duration then.
  if (operation.to !== null && (operation.outcome !== "unknown" || operation.to > operation.from)) {
    add(operation.outcome === "unknown" ? "gave up" : "answered",
      `${time(operation.to)}, after ${formatSpan(operation.to - operation.from, run.clock)}`);
  }
  add("outcome", operation.to === null ? resultOf(operation) : operation.outcome);
  if (operation.answer) add("answer", operation.answer);
  const keys = operation.keys.map((key) =>
    make("button", { class: "link", type: "button", onclick: () => choose(key) }, key));
  return [
    make("h2", {}, operation.text),
    make("p", { class: "where" }, `${history.name(operation.client)} · operation ${operation.number}`),
    list,
    attemptsPart(stage, operation, go),
    storyPart(stage, go, "How it was answered"),
    keys.length > 0 ? make("p", { class: "links" }, "Key: ", ...keys) : null,
    make("p", { class: "links" },
      make("button", { class: "link", type: "button", onclick: () => goTime(operation.from) },
        "go to its beginning")),
  ].filter(Boolean);
}

/** What happened to a key: every operation that names it, and the entries that changed it. */
export function keyPanel(stage, key, choose, goTime, show) {
  const { run, history } = stage;
  const select = make("select", { "aria-label": "key", onchange: (event) => choose(event.target.value) },
    make("option", { value: "" }, "choose a key…"),
    ...history.keys.slice(0, 5000).map((one) => make("option", { value: one, selected: one === key }, one)));
  const parts = [make("p", { class: "links" }, select)];
  if (history.keys.length === 0) return [hint("The recording has no request or entry with a key.")];
  if (!key) {
    return [...parts, make("p", { class: "links" }, ...history.keys.slice(0, KEY_LINKS_MAX).map((one) =>
      make("button", { class: "link", type: "button", onclick: () => choose(one) }, one)))];
  }
  if (run.operations.length === 0) return [...parts, entriesTable(stage, key, goTime)];
  return [...parts, ...operationTables(history, key, run.at[stage.event], (operation) => {
    goTime(operation.point ?? operation.from);
    show(operation);
  })];
}

/** The log entries that change a key, for a run without client operations. */
function entriesTable({ run, history }, key, goTime) {
  const entries = history.entriesOf(key);
  const rows = entries.slice(-ENTRIES_MAX).map(({ index, text, event, isCommitted }) => make("tr", {},
    make("td", {}, make("button", { class: "link", type: "button", onclick: () => goTime(run.at[event]) },
      formatTime(run.at[event], run.clock, 1e6))),
    make("td", { class: isCommitted ? null : "unknown" }, isCommitted ? text : `${text}, not committed`),
    make("td", {}, String(index))));
  const count = rows.length < entries.length ? `The last ${rows.length} of ${entries.length}` : "The";
  return make("table", { class: "key" },
    make("caption", {}, `${count} log ${entries.length === 1 ? "entry that changes" : "entries that change"} ${key}`),
    make("thead", {}, make("tr", {}, ...["appended", "entry", "index"].map((name) =>
      make("th", { scope: "col" }, name)))),
    make("tbody", {}, ...rows));
}

/** The logs of all servers at one moment, index by index. */
export function logsPanel(stage, rowCount, back, key) {
  const { run, history, shown: event } = stage;
  const servers = run.nodes.flatMap((node, number) => (node.kind === "server" ? [number] : []));
  const states = servers.map((node) => history.state(node, event));
  const newest = Math.max(0, ...states.map(({ last }) => (last === UNKNOWN ? 0 : last)));
  const to = Math.max(newest - back, Math.min(newest, rowCount));
  const from = Math.max(1, to - rowCount + 1);
  const head = make("tr", {}, make("th", { scope: "col", class: "index" }, "index"));
  servers.forEach((node, place) => head.append(
    serverHead(history.name(node), history.isHeardOf(node, event) ? states[place] : null)));
  const body = make("tbody");
  for (let index = to; index >= from; index--) body.append(logRow(stage, servers, states, index, key));
  const table = make("table", { class: "logs" },
    make("caption", { class: "quiet" },
      `Logs after event ${formatCount(Math.max(event, 0))}, at ${event < 0 ? "the beginning" : exact(run, event)}`),
    make("thead", {}, head), body);
  return { table, newest, from, to };
}

function serverHead(name, state) {
  if (!state) {
    return make("th", { scope: "col", class: "down" }, make("span", { class: "name" }, name), " not there yet");
  }
  return make("th", { scope: "col", class: isOff(state) ? "down" : state.role },
    make("span", { class: "name" }, name), ` ${roleAndTerm(state, ", ")}`,
    make("span", { class: "marks" },
      [["committed", state.commit], ["durable", state.durable], ["applied", state.applied]]
        .filter(([, index]) => index !== UNKNOWN).map((mark) => mark.join("\xa0")).join(" · ")));
}

/** How far an entry has come, in words and as a sign. */
function standing(index, { applied, commit, durable }) {
  if (index <= applied) return ["applied", "✓"];
  if (index <= commit) return ["committed", "●"];
  if (index <= durable) return ["durable", "◐"];
  return durable === UNKNOWN ? ["not known to be committed", "?"] : ["in memory", "○"];
}

/** The recording keeps the last state of a server that is down, of which only the disk remains. */
const isLostInCrash = (index, { power, durable }) => power === "down" && durable !== UNKNOWN && index > durable;

function logRow(stage, servers, states, index, key) {
  const { history, shown: event } = stage;
  const entries = servers.map((node, place) => (isLostInCrash(index, states[place]) ? null : history.entry(node, index, event)));
  const terms = new Set(entries.filter(Boolean).map((entry) => entry.term));
  const isUneven = terms.size > 1
    || entries.some((entry, place) => !entry && index >= states[place].first);
  const row = make("tr", { class: isUneven ? "uneven" : null },
    make("th", { scope: "row", class: "index" }, String(index)));
  entries.forEach((entry, place) => {
    const state = states[place];
    if (!entry) {
      const isReleased = index < state.first;
      row.append(make("td", { class: "absent" }, isReleased ? "in the snapshot" : ""));
      return;
    }
    const [says, sign] = standing(index, state);
    const isCommitted = says === "applied" || says === "committed";
    const classes = ["entry", isCommitted ? "committed" : "open", says === "in memory" ? "volatile" : ""];
    if (terms.size > 1) classes.push("conflict");
    if (key && entry.key === key) classes.push("chosen");
    row.append(make("td", { class: classes.join(" "), title: `${entry.text} (${says})` },
      make("span", { class: "mark", "aria-label": says }, sign),
      make("span", { class: "term", style: `--hue:${(entry.term * 67) % 360}` }, String(entry.term)),
      make("span", { class: "text" }, entry.text)));
  });
  return row;
}
