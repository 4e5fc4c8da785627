// Shows the value of a version, and its differences from the previous one.

/** @import { Version } from "./api.js" */
/** @import { Line } from "./changes.js" */
/** @import { Child } from "./dom.js" */
import { changedLines } from "./changes.js";
import { hint, make } from "./dom.js";
import { formatBytes, readable, showText, toText } from "./text.js";

/** The limit of the text that is shown, in characters. */
const VALUE_LENGTH_MAX = 50_000;

/** Caches the readable form of each version. @type {WeakMap<Version, ReturnType<typeof readable>>} */
const forms = new WeakMap();

/** Whether the page has all bytes of the value. @param {Version} version */
export const isLoaded = ({ value, sizeBytes }) =>
  (value.length / 4) * 3 - (value.slice(-2).split("=").length - 1) === sizeBytes;

/** @param {Version} version */
function formOf(version) {
  const { yaml, isHidden, value } = version;
  if (yaml !== null) return { kind: "Kubernetes protobuf", text: yaml, isWhole: true };
  if (isHidden) return { kind: "Secret", text: "(hidden)", isWhole: true };
  const form = forms.get(version) ?? readable(atob(value), !isLoaded(version));
  forms.set(version, form);
  return form;
}

/** The size and the format. @param {Version} version */
export function describeValue(version) {
  const { kind } = formOf(version);
  const form = kind === "JSON" ? ", indented here" : version.yaml ? ", shown as YAML" : "";
  return hint(`${formatBytes(version.sizeBytes)}, ${kind}${form}`);
}

/** @type {(version: Version) => Child[]} */
export function showValue(version) {
  const { kind, text, isWhole } = formOf(version);
  const isCut = !isWhole || text.length > VALUE_LENGTH_MAX;
  return [
    make("pre", { "data-kind": kind, tabindex: 0 }, ...showText(text.slice(0, VALUE_LENGTH_MAX))),
    isCut && hint("Only the beginning is shown. Download has the whole value."),
  ];
}

/** @param {Version} version */
function linesOf(version) {
  const { text } = formOf(version);
  return text ? (version.yaml ? text.slice(0, -1) : text).split("\n") : [];
}

/**
 * Compares two versions, or returns the lines of `after` if its predecessor is unknown.
 * @type {(before: Version | undefined, after: Version) => { lines: Line[], note?: string }}
 */
export function compare(before, after) {
  if (!before) {
    const kind = after.version === 1 ? "added" : "same";
    const lines = linesOf(after).map((text) => ({ kind, text }));
    return lines.length > 0 ? { lines } : { lines, note: "Empty value." };
  }
  const lines = changedLines(linesOf(before), linesOf(after));
  if (lines.length > 0) return { lines };
  if (!isLoaded(before) || !isLoaded(after)) {
    return { lines, note: "The parts that are shown are equal. The rest may differ." };
  }
  if (before.value === after.value) return { lines, note: "Same value." };
  if (formOf(after).kind !== "JSON") {
    return { lines, note: "The values differ in a part that is not shown." };
  }
  // Indenting has hidden the change, so compare the stored texts.
  const [old, now] = [before, after].map(({ value }) => (toText(atob(value)) ?? "").split("\n"));
  return { lines: changedLines(old, now), note: "Only white space has changed." };
}
