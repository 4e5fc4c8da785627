// Shows the differences between two texts. Unchanged lines, and unchanged parts of long lines, are
// folded.

import { diff } from "./diff.js";
import { button, make } from "./dom.js";
import { counted, showText } from "./text.js";

const CONTEXT_LINE_COUNT = 2;
/** The number of changes that are shown in one line. */
const MARK_COUNT_MAX = 40;
/** Low, because a page compares hundreds of lines. */
const WORD_EDIT_COUNT_MAX = 200;
/** The characters that are kept at each end of a folded part of a line. */
const CONTEXT_LENGTH = 100;
const CHANGE_LENGTH = 1_000;

/** @typedef {{ kind: string, text: string, other?: string }} Line */

/** Returns no lines if both are equal. @type {(before: string[], after: string[]) => Line[]} */
export function changedLines(before, after) {
  const hunks = diff(before, after);
  if (hunks.length === 1) return [];
  /** @type {(kind: string, texts: string[], others?: string[]) => Line[]} */
  const lines = (kind, texts, others) =>
    texts.map((text, at) => ({ kind, text, other: others?.[at] }));
  return hunks.flatMap(({ same, removed, added }, index) => {
    const head = index === 0 ? 0 : CONTEXT_LINE_COUNT;
    const tail = index === hunks.length - 1 ? 0 : CONTEXT_LINE_COUNT;
    const context = lines("same", same);
    const foldedCount = same.length - head - tail;
    if (foldedCount > 0) context.splice(head, foldedCount, { kind: "skipped", text: "⋯" });
    return [...context, ...lines("removed", removed, added), ...lines("added", added, removed)];
  });
}

/** Shows the first `count` lines. @type {(lines: Line[], count: number, showMore: () => void) => Element} */
export function showLines(lines, count, showMore) {
  const rows = lines.slice(0, count).map((line) => make(`div.${line.kind}`, {}, ...parts(line)));
  const rest = lines.length - rows.length;
  return make(
    "pre.diff",
    {},
    ...rows,
    rest > 0 && make("div.skipped", {}, button(counted(rest, "more line"), showMore)),
  );
}

/** The content of a line. If it replaces `other`, or is replaced by it, the changes are marked. @param {Line} line */
function parts({ kind, text, other }) {
  if (other === undefined) return fold(text, kind === "same" ? CONTEXT_LENGTH : CHANGE_LENGTH);
  /** @param {string} line */
  const words = (line) => line.match(/[\p{L}\p{N}]{1,32}|[^]/gu) ?? [];
  // Both lines of a pair use the same comparison, so that their marks correspond.
  const isAdded = kind === "added";
  const [before, after] = isAdded ? [other, text] : [text, other];
  const hunks = diff(words(before), words(after), WORD_EDIT_COUNT_MAX);
  const shown = hunks.slice(0, MARK_COUNT_MAX).flatMap(({ same, removed, added }) => {
    const changed = (isAdded ? added : removed).join("");
    return [
      ...fold(same.join(""), CONTEXT_LENGTH),
      changed && make("mark", {}, ...fold(changed, CHANGE_LENGTH)),
    ];
  });
  const rest = hunks.length - MARK_COUNT_MAX;
  return rest > 0 ? [...shown, folded("more changes")] : shown;
}

/** Keeps `length` characters at each end of a long text. @type {(text: string, length: number) => (Node | string)[]} */
function fold(text, length) {
  if (text.length <= 3 * length) return showText(text);
  // A cut must not split a surrogate pair.
  const [head, tail] = [length, text.length - length].map((at) =>
    /[\udc00-\udfff]/.test(text[at]) ? at + 1 : at,
  );
  const note = folded(counted(tail - head, "character"));
  return [...showText(text.slice(0, head)), note, ...showText(text.slice(tail))];
}

/** @param {string} what */
const folded = (what) => make("span.folded", {}, `…${what}…`);
