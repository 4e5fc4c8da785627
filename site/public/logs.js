// Draws a few entries of each server's log, at one step of a lesson.

import { make } from "viewer/base.js";
import { describeEntry } from "./entries.js";
import { drawLegend } from "./picture.js";

/** Consecutive terms get clearly different colours. */
const TERM_HUES = [330, 205, 160, 265, 25];

const MEANINGS = {
  "in-memory": "only in memory",
  "on-disk": "on disk",
  committed: "known to be committed",
  "no-op": "no-op: the empty entry that begins a term",
  other: "other: a command whose content does not matter here",
  members: "members: a new list of voters",
};

/** @type {(event: import("./events.js").RunEvent, server: string, index: number) => HTMLElement} */
function drawEntry(event, server, index) {
  const { commit, durable, first, power } = event.state(server);
  // The recording keeps the last state of a crashed server, of which only the disk remains.
  const hasMemory = power !== "down";
  const entry = hasMemory || index <= durable ? event.entry(index, server) : null;
  if (!entry) return make("td", {}, index < first ? make("small", {}, "in snapshot") : "");
  const { kind, text } = describeEntry(entry.text);
  const storage = index <= durable ? "on-disk" : "in-memory";
  const status = hasMemory && index <= commit ? "committed" : storage;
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
