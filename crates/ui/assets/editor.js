// The editor of a new or an existing key.

/** @import { Version } from "./api.js" */
import { isRepeated } from "./actions.js";
import { UnconfirmedError, call, messageOf } from "./api.js";
import { diff } from "./diff.js";
import { byId, field } from "./dom.js";
import { asText, toBytes, toText } from "./text.js";

/** The editor's content when it was opened, or null while it is closed. @type {string | null} */
let initial = null;
/** Whether a save has failed in a way that may still write the key. */
let isUnconfirmed = false;

const content = () => JSON.stringify([field("editor-key").value, field("editor-value").value]);
const hasDraft = () => initial !== null && initial !== content();

export const isSaving = () => field("editor-save").disabled;

/** Locks the editor during a save, whose result closes it or appears in it. @param {boolean} isSaving */
function setSaving(isSaving) {
  for (const id of ["editor-save", "editor-cancel", "create"]) field(id).disabled = isSaving;
  for (const id of ["editor-key", "editor-value"]) field(id).readOnly = isSaving;
  byId("editor-progress").textContent = isSaving ? "Saving…" : "";
}

addEventListener("beforeunload", (event) => {
  if (hasDraft() || isSaving()) event.preventDefault();
});

// A double click must not overwrite the change that its first click has just reported.
byId("editor-save").onclick = (event) => !isRepeated(event);

function close() {
  initial = null;
  isUnconfirmed = false;
  byId("editor").hidden = true;
  delete byId("detail").dataset.editing;
}

/** Closes the editor, unless it is saving or the user keeps its draft. Returns whether it is closed. */
export function closeEditor() {
  if (isSaving()) {
    byId("editor-progress").textContent = "Saving… Wait for the result before you leave this key.";
    byId("editor-progress").scrollIntoView({ block: "nearest" });
    return false;
  }
  const question = isUnconfirmed
    ? "Your last save was not confirmed, and may still take effect. Close the editor?"
    : "Discard your unsaved changes?";
  if (hasDraft() && !confirm(question)) return false;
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
  byId("editor-cancel").onclick = closeEditor;
  byId("editor").onsubmit = async (event) => {
    event.preventDefault();
    if (isSaving()) return;
    const target = seen ? key : toBytes(name.value);
    const encode = () =>
      btoa(text === null ? atob(input.value) : toBytes(restoreLineEnds(text, input.value)));
    setSaving(true);
    byId("editor-problem").textContent = "";
    const problem = await attempt(write, btoa(target), encode).catch(describeFailure);
    setSaving(false);
    byId("editor-problem").textContent = problem;
    if (problem) return;
    close();
    await onSaved(target);
  };
}

/** Returns the reason why the key lacks the value, or "". @type {(write: Write, key: string, encode: () => string) => Promise<string>} */
async function attempt(write, key, encode) {
  const value = encode();
  const problem = await write(key, value).catch((error) => {
    isUnconfirmed ||= error instanceof UnconfirmedError;
    throw error;
  });
  if (!problem || !isUnconfirmed) return problem;
  // The conflicting change may be the earlier attempt.
  const { events, revision } = await call("key", { key, isRevealed: true });
  const isStored = events.some(
    (it) => it.kind === "version" && it.revision === revision && it.value === value,
  );
  return isStored ? "" : problem;
}

/** @param {unknown} error */
function describeFailure(error) {
  if (error instanceof DOMException) return "Not saved: this is not valid base64.";
  if (!isUnconfirmed) return `Not saved: ${messageOf(error)}`;
  return `The save was not confirmed, and may still take effect. It is safe to try again. Cause: ${messageOf(error)}`;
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
    const latest = await call("key", { key });
    [isDeleted, mayBePermanent] = [latest.revision === 0, false];
    if (!isDeleted) [revision, lease] = [latest.revision, latest.lease?.id ?? null];
    save.textContent = isDeleted ? "Create again" : `Overwrite revision ${revision}`;
    return `Not saved: the key was ${isDeleted ? "deleted" : `changed in revision ${revision}`} while you were editing. See its history below.`;
  };
}
