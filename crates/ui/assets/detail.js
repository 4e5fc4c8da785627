// The selected key: its value, lease and writer, and the buttons that act on it.

/** @import { Version } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { Actions } from "./actions.js";
import { UnconfirmedError, call, messageOf } from "./api.js";
import { button, byId, fact, make, render } from "./dom.js";
import { isSaving, openEditor } from "./editor.js";
import { Freshness } from "./freshness.js";
import { History, writerOf } from "./history.js";
import { formatCount, showKey, toText } from "./text.js";
import { describeValue, isLoaded, showValue } from "./values.js";

/** One key, from its selection until another is selected. */
export class Detail {
  isClosed = false;
  freshness = new Freshness();
  actions = new Actions(() => this.#render());
  /** The failure of the last deletion or download. It stays until the next one. */
  refusal = "";
  /** Runs refreshes one after another, because each continues from the events of the last. */
  queue = Promise.resolve();

  /**
   * @param {string} key Empty if none is selected.
   * @param {boolean} isWritable
   */
  constructor(key, isWritable) {
    this.key = key;
    this.isWritable = isWritable;
    this.history = this.#newHistory(false);
    this.#render();
    void this.refresh();
  }

  /** @type {(isRevealed: boolean) => History} */
  #newHistory(isRevealed) {
    return new History(btoa(this.key), isRevealed, () => this.#render());
  }

  refresh() {
    return (this.queue = this.queue.then(async () => {
      if (!this.key || this.isClosed) return;
      const { history, freshness } = this;
      try {
        freshness.receive(await history.loadNewer());
        this.renderFacts();
        await history.loadDetails();
      } catch (error) {
        freshness.fail(error);
        if (freshness.isDenied) this.history = this.#newHistory(false);
        this.#render();
      }
    }));
  }

  /** Loads all versions again, since the page receives a Secret's data only on request. @param {boolean} isRevealed */
  #reveal(isRevealed) {
    this.history = this.#newHistory(isRevealed);
    this.#render();
    return this.refresh();
  }

  #render() {
    if (this.isClosed) return;
    this.renderFacts();
    const { current } = this.history;
    const title = current && make("div.bar", {}, make("h3", {}, "Value"), describeValue(current));
    render(byId("value"), title, ...(current ? showValue(current) : []));
    render(byId("history"), ...this.history.show((version) => this.#downloadButton(version)));
  }

  /** Draws the parts that change with time. This is much cheaper than comparing the versions. */
  renderFacts() {
    if (this.isClosed) return;
    const empty = make("p.hint.empty", {}, "Select a key to see its value, lease and history.");
    render(byId("facts"), ...(this.key ? this.#facts() : [empty]));
  }

  /** @returns {Child[]} */
  #facts() {
    const { freshness, refusal } = this;
    const { latest, events, current } = this.history;
    const mark = freshness.mark();
    const absence = events.length ? "This key has been deleted." : "This key does not exist.";
    return [
      make(
        "div.bar",
        {},
        make("h2", {}, showKey(this.key, 2000)),
        make("div.actions", {}, ...this.#buttons()),
      ),
      ...[refusal, freshness.error].map((text) => text && make("p.bad", { role: "alert" }, text)),
      mark && make("p", {}, mark),
      !latest && !freshness.error && make("p.hint", {}, "Loading…"),
      latest?.revision === 0 && make("p.warning", {}, absence),
      current && this.#properties(current),
    ];
  }

  /** @param {Version} current */
  #properties({ version, revision, createRevision, lease }) {
    const { latest, writers } = this.history;
    const change = writers?.changes.find((it) => it.revision === revision);
    const unknown = writers?.isDenied ? "visible only to the role root" : "not recorded";
    const ttl = latest?.lease?.ttl;
    const rest = ttl && (ttl[0] < 0 ? ", expired" : `, ${ttl[0]} s of ${ttl[1]} s left`);
    return make(
      "dl",
      {},
      fact("Version", formatCount(version)),
      fact("Modified", `revision ${formatCount(revision)}`),
      fact("Created", `revision ${formatCount(createRevision)}`),
      fact("Lease", lease ?? "none", rest),
      (writers?.isSupported || writers?.isDenied) &&
        fact("Last writer", change ? writerOf(change) : unknown),
    );
  }

  /** @returns {Child[]} */
  #buttons() {
    const { actions, key } = this;
    const { current, versions, isRevealed } = this.history;
    const reveal =
      (isRevealed || versions.some(({ isHidden }) => isHidden)) &&
      actions.button(isRevealed ? "Hide secret" : "Show secret", () => this.#reveal(!isRevealed));
    if (!current) return [reveal];
    if (!this.isWritable) return [reveal, this.#downloadButton(current)];
    const edit = () => openEditor(key, current, () => this.refresh());
    return [
      reveal,
      this.#downloadButton(current),
      button("Edit", edit, { disabled: !isLoaded(current) || actions.isRunning || isSaving() }),
      actions.button("Delete", () => this.#delete(current), !isSaving()),
    ];
  }

  /** @param {Version} version */
  #downloadButton(version) {
    return this.actions.button("Download", () => this.#download(version), !version.isHidden);
  }

  /** Saves the stored bytes under the last part of the key. @param {Version} version */
  async #download({ revision }) {
    const { key } = this;
    this.refusal = "";
    try {
      const bytes = atob((await call("value", { key: btoa(key), revision })).value);
      const content = Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));
      const link = document.createElement("a");
      link.href = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
      link.download = toText(key.slice(key.lastIndexOf("/") + 1))?.slice(0, 100) || "value";
      link.click();
      URL.revokeObjectURL(link.href);
    } catch (error) {
      this.#refuse(`Not downloaded: ${messageOf(error)}`);
    }
  }

  /** @param {Version} seen */
  async #delete(seen) {
    if (!confirm(`Delete ${showKey(this.key).textContent}?`)) return;
    this.refusal = "";
    try {
      const request = { key: btoa(this.key), expected: seen.revision, action: "delete" };
      const { isWritten } = await call("write", request);
      if (!isWritten) this.#refuse("Not deleted: the key has changed in the meantime.");
      await this.refresh();
    } catch (error) {
      const isUnconfirmed = error instanceof UnconfirmedError;
      const outcome = isUnconfirmed ? "Not confirmed, but it may still be deleted" : "Not deleted";
      this.#refuse(`${outcome}: ${messageOf(error)}`);
    }
  }

  /** Reports a failure, even if the user has selected another key. @param {string} text */
  #refuse(text) {
    this.refusal = text;
    if (this.isClosed) alert(`${showKey(this.key).textContent}\n${text}`);
  }
}
