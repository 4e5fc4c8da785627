// Describes client operations, and lists those of one key in the order in which they took effect.

import { counted, formatTime, make } from "viewer/base.js";

/** @typedef {RunHistory["run"]["operations"][number]} Operation */

const ROW_COUNT_MAX = 500;

/**
 * The response, or else the outcome.
 * @param {Operation} operation
 */
export function resultOf({ to, outcome, answer }) {
  if (to === null) return "no response";
  return outcome === "ok" ? answer : outcome;
}

/**
 * An operation and its result, as in "get a: a=1".
 * @param {Operation} operation
 */
export const withResult = (operation) =>
  [operation.text, resultOf(operation)].filter(Boolean).join(": ");

/**
 * A simulation has times and an order, a chaos run only an order, and a trace only log indexes.
 * @param {Operation} left
 * @param {Operation} right
 */
function byEffect(left, right) {
  const byTime = (left.point ?? 0) - (right.point ?? 0);
  if (left.order === null || right.order === null) return left.index - right.index || byTime;
  return byTime || left.order - right.order;
}

/**
 * The tables of the Key tab. Operations without a known effect have a table of their own.
 * @param {RunHistory} history
 * @param {string} key
 * @param {number} now
 * @param {(operation: Operation) => void} choose
 */
export function operationTables(history, key, now, choose) {
  const { operations, clock } = history.run;
  /** @param {Operation} operation */
  const row = (operation) => {
    const { from, to, point, text, outcome, answer, client } = operation;
    const title = formatTime(point ?? from, clock, 1000);
    const link = { class: "link", type: "button", title, onclick: () => choose(operation) };
    const result = outcome === "ok" || !answer ? resultOf(operation) : `${outcome}: ${answer}`;
    return make(
      "tr",
      { class: from <= now && now <= (to ?? Infinity) ? "now" : null },
      make("td", {}, make("button", link, formatTime(point ?? from, clock, 1e6))),
      make("td", {}, text),
      make("td", { class: outcome }, result),
      make("td", {}, history.name(client)),
    );
  };
  /** @type {(rows: Operation[], order: string) => HTMLElement[]} */
  const table = (rows, order) => {
    if (rows.length === 0) return [];
    const columns = [rows[0].point === null ? "sent" : "effect", "operation", "answer", "client"];
    const heads = columns.map((name) => make("th", { scope: "col" }, name));
    const share = rows.length > ROW_COUNT_MAX ? `The first ${ROW_COUNT_MAX} of ` : "";
    return [
      make(
        "table",
        { class: "key" },
        make("caption", {}, `${share}${counted(rows.length, "operation")} on ${key}, ${order}`),
        make("thead", {}, make("tr", {}, ...heads)),
        make("tbody", {}, ...rows.slice(0, ROW_COUNT_MAX).map(row)),
      ),
    ];
  };
  /** @param {Operation} operation */
  const isOrdered = ({ point, order }) => point !== null || order !== null;
  const all = operations.filter(({ keys }) => keys.includes(key));
  const others = all.filter((operation) => !isOrdered(operation));
  return [
    ...table(all.filter(isOrdered).sort(byEffect), "in the order in which they took effect"),
    ...table(others, "without a known effect, in the order of sending"),
  ];
}
