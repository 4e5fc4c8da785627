// The editor of a new or an existing key.

/** @import { Version } from "./api.js" */
import { call, messageOf } from "./api.js";
import { diff } from "./diff.js";
import { byId, field } from "./dom.js";
import { asText, toBytes, toText } from "./text.js";

/** The editor's content when it was opened, or null while it is closed. @type {string | null} */
let initial = null;

const content = () => JSON.stringify([field("editor-key").value, field("editor-value").value]);
const hasDraft = () => initial !== null && initial !== content();

addEventListener("beforeunload", (event) => {
  if (hasDraft()) event.preventDefault();
});

function close() {
  initial = null;
  byId("editor").hidden = true;
  delete byId("detail").dataset.editing;
}

/** Closes the editor, unless the user wants to keep unsaved changes. Returns whether it is closed. */
export function closeEditor() {
  if (hasDraft() && !confirm("Discard your unsaved changes?")) return false;
  close();
  return true;
}

/**
 * Restores the line ends of `original` in `edited`, since a text area turns them all into \n. A
 * changed line keeps its end, and a new line gets the end of the first line.
 * @type {(original: string, edited: string) => string}
 */
function restoreLineEnds(original, edited) {
  const ends = original.match(/\r\n?|\n/g) ?? [];
  const usual = ends[0] ?? "\n";
  const lines = edited.split("\n");
  let next = 0;
  const kept = diff(original.split(/\r\n?|\n/), lines).flatMap(({ same, removed, added }) => {
    const old = ends.slice(next, (next += same.length + removed.length));
    return [...same, ...added].map((_, index) => old[index] ?? usual);
  });
  return lines.map((line, index) => (index > 0 ? kept[index - 1] + line : line)).join("");
}

/**
 * Opens the editor for `seen`, or for a new key with the prefix `key` if that is null.
 * @type {(key: string, seen: Version | null, onSaved: (key: string) => unknown) => void}
 */
export function openEditor(key, seen, onSaved) {
  if (!closeEditor()) return;
  const [name, input, save] = ["editor-key", "editor-value", "editor-save"].map(field);
  const text = seen ? asText(atob(seen.value)) : "";
  name.value = toText(key) ?? "";
  name.hidden = seen !== null;
  input.value = text ?? seen?.value ?? "";
  initial = content();
  save.textContent = seen ? "Save" : "Create";
  byId("editor-problem").textContent = "";
  byId("editor-note").textContent = [
    text === null && "Edited as base64.",
    text?.includes("\r") && "Line ends are kept.",
    `Saved only if the key ${seen ? "is unchanged" : "does not exist"}.`,
  ]
    .filter(Boolean)
    .join(" ");
  byId("editor").hidden = false;
  byId("detail").dataset.editing = seen ? "value" : "key";
  (seen ? input : name).focus();

  const write = seen ? replacer(seen, save) : create;
  const submit = async () => {
    const target = seen ? key : toBytes(name.value);
    const value = text === null ? atob(input.value) : toBytes(restoreLineEnds(text, input.value));
    const problem = await write(btoa(target), btoa(value));
    if (problem) return problem;
    close();
    await onSaved(target);
    return "";
  };
  byId("editor-cancel").onclick = closeEditor;
  byId("editor").onsubmit = async (event) => {
    event.preventDefault();
    // A double click must not overwrite the change that its first click has just reported.
    save.disabled = true;
    byId("editor-problem").textContent = await submit().catch((error) =>
      error instanceof DOMException ? "Not saved: this is not valid base64." : messageOf(error),
    );
    setTimeout(() => (save.disabled = false), 500);
  };
}

/** Takes base64, and returns the reason why nothing was written, or "". @typedef {(key: string, value: string) => Promise<string>} Write */

/** @type {Write} */
async function create(key, put) {
  const { isWritten } = await call("write", { key, expected: 0, action: { put } });
  return isWritten ? "" : "Not created: this key already exists.";
}

/**
 * Writes over `seen`. After a failure, the label of `save` states what the next attempt does.
 * @type {(seen: Version, save: HTMLElement) => Write}
 */
function replacer(seen, save) {
  let { revision, lease } = seen;
  let [isDeleted, mayBePermanent] = [false, false];
  return async (key, value) => {
    if (isDeleted) {
      const { outcome } = await call("recreate", { key, value, revision, lease, mayBePermanent });
      if (outcome === "created") return "";
      if (outcome === "leaseEnded") {
        mayBePermanent = true;
        save.textContent = "Create as a permanent key";
        return `Not created: the key's lease ${lease} has ended. Without a lease, the key never expires.`;
      }
    } else {
      const request = { key, expected: revision, action: { put: value } };
      if ((await call("write", request)).isWritten) return "";
    }
    const latest = await call("key", { key, known: Number.MAX_SAFE_INTEGER });
    [isDeleted, mayBePermanent] = [latest.revision === 0, false];
    if (!isDeleted) [revision, lease] = [latest.revision, latest.lease?.id ?? null];
    save.textContent = isDeleted ? "Create again" : `Overwrite revision ${revision}`;
    return `Not saved: the key was ${isDeleted ? "deleted" : `changed in revision ${revision}`} while you were editing. See its history below.`;
  };
}
