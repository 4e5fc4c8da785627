// Turns numbers, keys and values into text. A `bytes` string has one character per byte.

import { make } from "./dom.js";

/** Control, formatting and unassigned characters, which could hide or reorder text. */
const INVISIBLE = /([\p{C}\p{Zl}\p{Zp}]+)/u;
const INVISIBLE_IN_VALUES = /((?:(?![\n\t])[\p{C}\p{Zl}\p{Zp}])+)/u;
const HEX_DUMP_BYTES_MAX = 16_384;

/** @param {number} number */
export const formatCount = (number) =>
  String(Math.round(number)).replace(/\B(?=(\d{3})+$)/g, "\u202f");

/** @type {(count: number, noun: string, nouns?: string) => string} */
export const counted = (count, noun, nouns = `${noun}s`) =>
  `${formatCount(count)} ${count === 1 ? noun : nouns}`;

/** @param {number} rate */
export const formatRate = (rate) => (rate < 10 ? String(+rate.toFixed(2)) : formatCount(rate));

/** @param {number} size */
export function formatBytes(size) {
  const power = Math.min(Math.floor(Math.log2(Math.max(size, 1)) / 10), 4);
  const number = size / 1024 ** power;
  return `${+number.toFixed(power > 0 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} seconds */
export const formatLatency = (seconds) =>
  seconds >= 1 ? `${+seconds.toFixed(1)} s` : `${+(seconds * 1000).toPrecision(2)} ms`;

/** @param {string} text */
export const toBytes = (text) =>
  Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join("");

/** Decodes UTF-8, or returns null if it is invalid. @param {string} bytes */
export function toText(bytes) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return null;
  }
}

/** Decodes a value that is shown and edited as text, or returns null if it is binary. @param {string} bytes */
export const asText = (bytes) => (bytes.includes("\0") ? null : toText(bytes));

/** @type {(letter: string, width?: number) => string} */
const hex = (letter, width = 2) => (letter.codePointAt(0) ?? 0).toString(16).padStart(width, "0");

/** Shows the characters that `pattern` captures as marked escapes. @type {(text: string, pattern: RegExp, escape?: (letter: string) => string) => (Node | string)[]} */
const withEscapes = (
  text,
  pattern,
  escape = (it) => (it < "\x80" ? `\\x${hex(it)}` : `\\u{${hex(it)}}`),
) =>
  text
    .split(pattern)
    .map((part, index) =>
      index % 2 ? make("span.escape", {}, Array.from(part, escape).join("")) : part,
    );

/** A key, or a part of one, in at most `lengthMax` characters. @param {string} bytes */
export function showKey(bytes, lengthMax = 200) {
  const text = toText(bytes);
  const shown = (text ?? bytes).slice(0, lengthMax);
  const parts =
    text === null
      ? withEscapes(shown, /([^ -~]+)/, (it) => `\\x${hex(it)}`)
      : withEscapes(shown, INVISIBLE);
  return make("bdi.key", {}, ...parts, shown.length < (text ?? bytes).length && "…");
}

/** @param {string} text */
export const showText = (text) => withEscapes(text, INVISIBLE_IN_VALUES);

/**
 * The readable form of a value: indented JSON, text, or a hex dump.
 * @param {string} bytes
 * @param {boolean} isTruncated
 */
export function readable(bytes, isTruncated) {
  // Truncation may have split the last character.
  const text = asText(isTruncated ? bytes.replace(/[\xc0-\xff][\x80-\xbf]{0,3}$/, "") : bytes);
  if (text !== null) {
    const json = indentJson(text);
    return { kind: json ? "JSON" : "text", text: json ?? text, isWhole: !isTruncated };
  }
  const rows = (bytes.slice(0, HEX_DUMP_BYTES_MAX).match(/.{1,16}/gs) ?? []).map((row, index) => {
    const digits = Array.from(row, (byte) => hex(byte)).join(" ");
    return `${(index * 16).toString(16).padStart(4, "0")}  ${digits.padEnd(47)}  ${row.replace(/[^ -~]/g, ".")}`;
  });
  return { kind: "binary", text: rows.join("\n"), isWhole: bytes.length <= HEX_DUMP_BYTES_MAX };
}

/**
 * Indents a JSON object or array token by token, since parsing it would round large numbers and
 * drop duplicate names. Returns null for any other text.
 * @param {string} text
 */
function indentJson(text) {
  try {
    if (!/^\s*[[{]/.test(text)) return null;
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  // Without a limit, the output would be quadratic in the depth.
  const newline = () => `\n${"  ".repeat(Math.min(depth, 24))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") depth++;
    if (token === "}" || token === "]") depth--;
    if (/^[{[,]$/.test(token)) return token + newline();
    if (/^[}\]]$/.test(token)) return newline() + token;
    return token === ":" ? ": " : token.trim();
  });
}
