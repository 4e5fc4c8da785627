// Draws a few entries of each server's log, at one step of a lesson.

import { make } from "viewer/base.js";
import { drawLegend } from "./picture.js";

/** Consecutive terms get clearly different colours. */
const TERM_HUES = [330, 205, 160, 265, 25];
const VALUE_LENGTH_MAX = 8;

const MEANINGS = {
  "in-memory": "only in memory",
  "on-disk": "on disk",
  committed: "known to be committed",
  "no-op": "no-op: the empty entry that begins a term",
  other: "other: a command whose content does not matter here",
  members: "members: a new list of voters",
};

/** @param {string} recorded The text of an entry in a recording. */
export function describeEntry(recorded) {
  const [, key, value] = /^Put\(([\w/]{1,8}),([^)]*)\)/.exec(recorded) ?? [];
  if (key) {
    return {
      kind: "put",
      text: value.length > VALUE_LENGTH_MAX ? `put ${key}` : `${key} = ${value}`,
    };
  }
  const kind = ["no-op", "members"].find((it) => recorded.startsWith(it)) ?? "other";
  return { kind, text: kind };
}

/** @type {(event: import("./events.js").RunEvent, server: string, index: number) => HTMLElement} */
function drawEntry(event, server, index) {
  const { commit, durable, first } = event.state(server);
  const entry = event.entry(index, server);
  if (!entry) return make("td", {}, index < first ? make("small", {}, "in snapshot") : "");
  const { kind, text } = describeEntry(entry.text);
  const storage = index <= durable ? "on-disk" : "in-memory";
  const status = index <= commit ? "committed" : storage;
  const style = `--hue: ${TERM_HUES[entry.term % TERM_HUES.length]}`;
  const attributes = { class: `${kind} ${status}`, style, title: MEANINGS[status] };
  return make("td", attributes, `${text} `, make("small", {}, `term ${entry.term}`));
}

/** @type {(event: import("./events.js").RunEvent, indexes: number[]) => HTMLElement} */
export function drawLogs(event, indexes) {
  const heads = indexes.map((index) => make("th", { scope: "col" }, `entry ${index}`));
  const rows = event.servers().map((server) => {
    const entries = indexes.map((index) => drawEntry(event, server, index));
    return make("tr", {}, make("th", { scope: "row" }, server), ...entries);
  });
  const table = make("table", {}, make("tr", {}, make("th", {}, "Log of"), ...heads), ...rows);
  return make("figure", { id: "entries" }, table, drawLegend(table, MEANINGS));
}
