// Offers the keys that a user may read, after the cluster has denied a listing or a search.

/** @import { Grant, Navigate } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { call } from "./api.js";
import { hint, make } from "./dom.js";
import { showKey } from "./text.js";

/** Returns null if the user may not read its roles either, as without a login. */
export const loadGrants = () => call("readable").catch(() => null);

/** @type {(start: string, end: string) => Child[]} */
export const showRange = (start, end) => [
  "from ",
  showKey(start),
  ...(end === "\0" ? [" on"] : [" to before ", showKey(end)]),
];

/** Returns list items. @type {(grants: Grant[] | null, navigate: Navigate) => Element[]} */
export function showGrants(grants, navigate) {
  if (!grants) return [];
  /** @type {(change: Parameters<Navigate>[0], ...label: Child[]) => Element} */
  const row = (change, ...label) =>
    make("li", {}, make("button.row.grant", { onclick: () => navigate(change) }, ...label));
  const rows = grants.map((grant) => {
    if ("key" in grant) return row({ key: atob(grant.key) }, showKey(atob(grant.key)));
    if ("prefix" in grant) {
      const prefix = atob(grant.prefix);
      return row({ prefix, start: "", end: "" }, showKey(prefix), "*");
    }
    const [start, end] = [grant.range.start, grant.range.end].map((key) => atob(key));
    return row({ prefix: "", start, end }, ...showRange(start, end));
  });
  const title = rows.length ? "Your roles may read:" : "Enter a prefix that you may read.";
  return [make("li.note", {}, hint(title)), ...rows];
}
