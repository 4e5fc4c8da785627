// The selected key: its value, lease, writers and history.

/** @import { Change, KeyHistory, Version, Writers } from "./api.js" */
import { call, messageOf } from "./api.js";
import { showChanges, showLines } from "./changes.js";
import { button, byId, fact, hint, make, render } from "./dom.js";
import { openEditor } from "./editor.js";
import { formatBytes, formatCount, readable, showKey, showText, toText } from "./text.js";

/** The limit of the text that is shown, in characters. */
const VALUE_LENGTH_MAX = 50_000;
const VERSIONS_PER_PAGE = 10;
/** The server that recorded a writer may be slow, or may not have recorded it yet. */
const WRITER_ATTEMPTS_MAX = 5;

/** Caches the readable form of each version. @type {WeakMap<Version, ReturnType<typeof readable>>} */
const forms = new WeakMap();

/** Whether the page has all bytes of the value. @param {Version} version */
const isLoaded = ({ value, sizeBytes }) =>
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

/** The locale `sv` formats the local time as in ISO 8601. @param {Change} change */
const writerOf = ({ user, client, timeMs }) =>
  `${user ? `${user} from ${client}` : client}, ${new Date(timeMs).toLocaleString("sv")}`;

/** One key, from its selection until another is selected. */
export class Detail {
  /** @type {KeyHistory | null} */
  latest = null;
  /** Consecutive versions, newest first. @type {Version[]} */
  versions = [];
  /** @type {Writers | null} */
  writers = null;
  versionCountMax = VERSIONS_PER_PAGE;
  writerAttemptsLeft = 0;
  isCompacted = false;
  isClosed = false;
  /** Whether the user has asked to see the data of a Secret. */
  isRevealed = false;
  error = "";
  /** The result of the last deletion or download, if it failed. */
  refusal = "";
  /** Runs loads one after another, because each continues from the versions of the last. */
  queue = Promise.resolve();

  /** @type {(key: string | null, isWritable: boolean) => Detail} */
  static open = (key, isWritable) => {
    const detail = new Detail(key, isWritable);
    detail.#render(true);
    void detail.refresh();
    return detail;
  };

  /**
   * @param {string | null} key
   * @param {boolean} isWritable
   */
  constructor(key, isWritable) {
    this.key = key;
    this.isWritable = isWritable;
  }

  refresh() {
    return this.#enqueue(async (key) => {
      const newest = this.versions.at(0);
      const latest = await call("key", {
        key,
        known: newest?.revision ?? 0,
        knownLease: newest?.lease,
        isRevealed: this.isRevealed,
      });
      const isChanged = latest.revision !== this.latest?.revision || latest.versions.length > 0;
      // Revisions go back if the cluster was restored or recreated.
      if (newest && latest.revision > 0 && latest.revision < newest.revision) this.versions = [];
      this.latest = latest;
      const oldest = latest.versions.at(-1);
      if (oldest) {
        const isNext =
          oldest.createRevision === newest?.createRevision && oldest.version === newest.version + 1;
        const all = [...latest.versions, ...(isNext ? this.versions : [])];
        this.versions = all.slice(0, this.versionCountMax);
        this.isCompacted =
          latest.isCompacted || (this.isCompacted && isNext && all.length === this.versions.length);
      }
      if (isChanged) {
        this.refusal = "";
        this.writerAttemptsLeft = WRITER_ATTEMPTS_MAX;
        this.#render(true);
      }
      if (this.writerAttemptsLeft === 0) return false;
      this.writerAttemptsLeft--;
      this.writers = await call("writers", { key });
      const [last] = this.writers.changes;
      if (latest.revision ? last?.revision >= latest.revision : last?.isDelete)
        this.writerAttemptsLeft = 0;
      if (this.versions.length === 0 && last?.isDelete) await this.#loadBefore(key, last.revision);
      return true;
    });
  }

  /** @type {(key: string, before: number) => Promise<boolean>} */
  async #loadBefore(key, before) {
    const { versions, isCompacted } = await call("key", {
      key,
      before,
      isRevealed: this.isRevealed,
    });
    this.versions.push(...versions);
    this.versionCountMax = Math.max(this.versionCountMax, this.versions.length);
    this.isCompacted = isCompacted;
    return true;
  }

  /** Loads all versions again, since the page receives a Secret's data only on request. @param {boolean} isRevealed */
  #reveal(isRevealed) {
    void this.#enqueue(async (key) => {
      const deleted = this.latest?.revision === 0 && this.versions.at(0);
      Object.assign(this, { isRevealed, versions: [], latest: null });
      return deleted ? this.#loadBefore(key, deleted.revision + 1) : true;
    });
    return this.refresh();
  }

  /** `load` returns whether the versions or their writers have changed. @param {(key: string) => Promise<boolean>} load */
  #enqueue(load) {
    return (this.queue = this.queue.then(async () => {
      if (this.key === null || this.isClosed) return;
      this.error = "";
      const isChanged = await load(btoa(this.key)).catch((error) => {
        this.error = messageOf(error);
        return true;
      });
      this.#render(isChanged);
    }));
  }

  /** @param {boolean} isChanged */
  #render(isChanged) {
    if (this.isClosed) return;
    const { key, latest, versions } = this;
    const current = versions.find(({ revision }) => revision === latest?.revision);
    if (key === null)
      render(
        byId("facts"),
        make("p.hint.empty", {}, "Select a key to see its value, lease and history."),
      );
    else render(byId("facts"), ...this.#facts(key, current));
    if (!isChanged) return;
    render(byId("value"), ...(current ? value(current) : []));
    render(byId("history"), ...(versions.length > 0 ? this.#history() : []));
  }

  /** @type {(key: string, current: Version | undefined) => import("./dom.js").Child[]} */
  #facts(key, current) {
    const { latest, writers, error, refusal } = this;
    const change = writers?.changes.find(({ revision }) => revision === latest?.revision);
    const unknown = writers?.isDenied ? "visible only to the role root" : "not recorded";
    const lease = latest?.lease;
    const ttl =
      lease?.ttl &&
      (lease.ttl[0] < 0 ? ", expired" : `, ${lease.ttl[0]} s of ${lease.ttl[1]} s left`);
    const isHidden = this.versions.some((version) => version.isHidden);
    return [
      make(
        "div.bar",
        {},
        make("h2", {}, showKey(key, 2000)),
        make(
          "div.actions",
          {},
          (isHidden || this.isRevealed) &&
            button(isHidden ? "Show secret" : "Hide secret", () => this.#reveal(isHidden)),
          ...(current ? this.#actions(key, current) : []),
        ),
      ),
      (error || refusal) && make("p.bad", { role: "alert" }, error || refusal),
      latest?.isStale && make("p.warning", {}, "The cluster has no quorum, so this may be stale."),
      latest?.revision === 0 &&
        make(
          "p.warning",
          {},
          this.versions.length ? "This key has been deleted." : "This key does not exist.",
        ),
      current &&
        make(
          "dl",
          {},
          fact("Version", formatCount(current.version)),
          fact("Modified", `revision ${formatCount(current.revision)}`),
          fact("Created", `revision ${formatCount(current.createRevision)}`),
          fact("Lease", lease ? `${lease.id}${ttl ?? ""}` : "none"),
          (writers?.isSupported || writers?.isDenied) &&
            fact("Last writer", change ? writerOf(change) : unknown),
        ),
    ];
  }

  /** @type {(key: string, current: Version) => Element[]} */
  #actions(key, current) {
    const download = button("Download", () => this.#download(key, current), {
      disabled: current.isHidden,
    });
    if (!this.isWritable) return [download];
    const edit = () => openEditor(key, current, () => this.refresh());
    return [
      download,
      button("Edit", edit, { disabled: !isLoaded(current) }),
      button("Delete", () => this.#delete(key, current)),
    ];
  }

  /** Saves the stored bytes under the last part of the key. @type {(key: string, seen: Version) => Promise<void>} */
  async #download(key, { revision }) {
    try {
      const bytes = atob((await call("value", { key: btoa(key), revision })).value);
      const content = Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));
      const link = document.createElement("a");
      link.href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
      link.download = toText(key.slice(key.lastIndexOf("/") + 1))?.slice(0, 100) || "value";
      link.click();
      URL.revokeObjectURL(link.href);
      this.refusal = "";
    } catch (error) {
      this.refusal = `Not downloaded: ${messageOf(error)}`;
    }
    this.#render(false);
  }

  #history() {
    const { versions, writers, latest } = this;
    const oldest = versions[versions.length - 1];
    const deletion = writers?.changes.findLast(
      (it) => it.isDelete && it.revision > versions[0].revision,
    );
    /** @type {(title: string, revision?: number, ...body: Element[]) => Element} */
    const item = (title, revision, ...body) => {
      const change = writers?.changes.find((it) => it.revision === revision);
      const about = [revision && `revision ${formatCount(revision)}`, change && writerOf(change)];
      return make(
        "li",
        {},
        make("div.bar", {}, make("h4", {}, title), hint(about.filter(Boolean).join(" · "))),
        ...body,
      );
    };
    const older = () =>
      this.#enqueue((key) =>
        this.#loadBefore(key, this.versions[this.versions.length - 1].revision),
      );
    return [
      make("h3", {}, "History"),
      make(
        "ol",
        {},
        latest?.revision === 0 && item("Deleted", deletion?.revision),
        ...versions.map((version, index) =>
          item(
            version.version === 1 ? "Created" : `Version ${formatCount(version.version)}`,
            version.revision,
            changes(versions.at(index + 1), version),
          ),
        ),
      ),
      oldest.version > 1 &&
        (this.isCompacted
          ? hint("Earlier versions have been compacted.")
          : button("Earlier versions", older)),
    ];
  }

  /** @type {(key: string, seen: Version) => Promise<void>} */
  async #delete(key, seen) {
    if (!confirm(`Delete ${showKey(key).textContent}?`)) return;
    const refusal = await call("write", {
      key: btoa(key),
      expected: seen.revision,
      action: "delete",
    }).then(
      ({ isWritten }) => (isWritten ? "" : "Not deleted: the key has changed in the meantime."),
      messageOf,
    );
    await this.refresh();
    this.refusal = refusal;
    this.#render(false);
  }
}

/** @param {Version} version */
function value(version) {
  const { kind, text, isWhole } = formOf(version);
  const isCut = !isWhole || text.length > VALUE_LENGTH_MAX;
  const form = kind === "JSON" ? ", indented here" : version.yaml ? ", shown as YAML" : "";
  return [
    make(
      "div.bar",
      {},
      make("h3", {}, "Value"),
      hint(`${formatBytes(version.sizeBytes)}, ${kind}${form}`),
    ),
    make("pre", { "data-kind": kind, tabindex: 0 }, ...showText(text.slice(0, VALUE_LENGTH_MAX))),
    isCut && hint("Only the beginning is shown. Download has the whole value."),
  ];
}

/** Shows the differences between two versions, or `after` alone if its predecessor is unknown. @type {(before: Version | undefined, after: Version) => Element} */
function changes(before, after) {
  /** @param {Version} version */
  const linesOf = (version) => {
    const { text } = formOf(version);
    return text ? (version.yaml ? text.slice(0, -1) : text).split("\n") : [];
  };
  if (!before) {
    const kind = after.version === 1 ? "added" : "same";
    const lines = linesOf(after).map((text) => ({ kind, text }));
    return lines.length > 0 ? showLines(lines) : hint("Empty value.");
  }
  const isSame = before.value === after.value && isLoaded(before) && isLoaded(after);
  return (
    showChanges(linesOf(before), linesOf(after)) ??
    hint(isSame ? "Same value." : "No difference in the part that is shown.")
  );
}
