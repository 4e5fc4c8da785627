// The prefix tree. Each open folder holds one page of entries, so the size of the store affects
// neither the page's memory nor the cost of a refresh.

/** @import { Entry, Listing, Responses } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { DeniedError, call, messageOf } from "./api.js";
import { button, hint, make, render } from "./dom.js";
import { Measurement, showSize } from "./sizes.js";
import { counted, formatCount, showKey } from "./text.js";

/**
 * `starts` holds the first key of each page after the first, up to the current one.
 * @typedef {{ starts: string[], listing?: Listing, changed?: Set<string>, error?: string,
 *   readable?: Responses["readable"], request: number }} Folder
 */

export class Tree {
  /** The open folders, by prefix. @type {Map<string, Folder>} */
  folders = new Map();
  root = "";
  /** @type {string | null} */
  selected = null;
  measurement = new Measurement(
    () => this.#render(),
    () => this.#loadSizes(),
  );

  /**
   * @param {HTMLElement} host
   * @param {(change: { prefix?: string, key?: string }) => void} navigate
   */
  constructor(host, navigate) {
    this.host = host;
    this.navigate = navigate;
  }

  /** Shows the keys with the prefix `root`, and opens the folders above `key`. @type {(root: string, key: string | null) => void} */
  show(root, key) {
    if (root !== this.root) this.folders.clear();
    const prefixes = [root];
    if (key?.startsWith(root) && key !== this.selected) {
      const slashes = [...key.slice(root.length).matchAll(/\//g)].slice(0, 16);
      prefixes.push(...slashes.map(({ index }) => key.slice(0, root.length + index + 1)));
    }
    Object.assign(this, { root, selected: key });
    for (const prefix of prefixes) if (!this.folders.has(prefix)) this.#open(prefix, []);
    this.#render();
  }

  /** Reloads the visible folders that are older than `revision`, or all if that is 0. @type {(revision: number, prefix?: string) => Promise<void>} */
  async refresh(revision, prefix = this.root) {
    const folder = this.folders.get(prefix);
    if (!folder) return;
    const { listing, changed, error } = folder;
    if (listing?.revision !== revision || listing.isStale || error)
      await this.#load(prefix, folder);
    else if (changed?.size) {
      changed.clear();
      this.#render();
    }
    for (const { key, isFolder } of folder.listing?.entries ?? []) {
      if (isFolder) await this.refresh(revision, atob(key));
    }
  }

  /** Reloads all open folders, because their listings carry the sizes. */
  async #loadSizes() {
    for (const [prefix, folder] of this.folders) await this.#load(prefix, folder);
  }

  /** @type {(prefix: string, starts: string[]) => void} */
  #open(prefix, starts) {
    const folder = { starts, request: 0 };
    this.folders.set(prefix, folder);
    void this.#load(prefix, folder);
  }

  /** @type {(prefix: string, folder: Folder) => Promise<void>} */
  async #load(prefix, folder) {
    const request = ++folder.request;
    try {
      const listing = await call("list", { prefix: btoa(prefix), from: folder.starts.at(-1) });
      if (request !== folder.request) return;
      /** @param {Entry} entry */
      const state = ({ key, count, revision }) => `${key} ${count} ${revision}`;
      const before = new Set((folder.listing ?? listing).entries.map(state));
      const changed = new Set(
        listing.entries.filter((it) => !before.has(state(it))).map((it) => it.key),
      );
      Object.assign(folder, { listing, changed, error: undefined, readable: undefined });
    } catch (error) {
      folder.error = messageOf(error);
      if (error instanceof DeniedError) {
        folder.listing = undefined;
        folder.readable ??= await call("readable").catch(() => undefined);
      }
    }
    this.#render();
  }

  #render() {
    const { listing, starts } = this.folders.get(this.root) ?? {};
    const total =
      listing &&
      (starts?.length
        ? `${counted(listing.count, "key")} from here on`
        : counted(listing.count, "key"));
    render(
      this.host,
      make(
        "p.hint.total",
        {},
        listing && `${total} at revision ${formatCount(listing.revision)}`,
        listing?.isStale && make("span.warning", {}, " · no quorum, possibly stale"),
      ),
      listing && this.measurement.show(this.root, listing.measured),
      this.#list(this.root),
    );
  }

  /** @type {(prefix: string) => Child} */
  #list(prefix) {
    const folder = this.folders.get(prefix);
    if (!folder) return null;
    const { listing, starts, error, readable } = folder;
    /** @param {string[]} starts */
    const turn = (starts) => {
      this.#open(prefix, starts);
      this.#render();
    };
    const next = listing?.next;
    const shown = listing?.entries.reduce((sum, { count }) => sum + count, 0) ?? 0;
    /** @type {(kind: "prefix" | "key", name: string) => Element} */
    const shortcut = (kind, name) =>
      make(
        "li",
        {},
        make(
          "button.row",
          { onclick: () => this.navigate({ [kind]: atob(name) }) },
          showKey(atob(name)),
        ),
      );
    const shortcuts = readable
      ? [
          ...readable.prefixes.map((it) => shortcut("prefix", it)),
          ...readable.keys.map((it) => shortcut("key", it)),
        ]
      : [];
    return make(
      "ul",
      {},
      error && make("li.note.bad", {}, error),
      readable &&
        make(
          "li.note",
          {},
          hint(shortcuts.length ? "Your roles may read:" : "Enter a prefix that you may read."),
        ),
      ...shortcuts,
      !listing && !error && make("li.note", {}, hint("Loading…")),
      starts.length > 0 &&
        make(
          "li.note",
          {},
          button("Previous page", () => turn(starts.slice(0, -1))),
        ),
      ...(listing?.entries ?? []).map((entry) => this.#entry(prefix, entry, folder)),
      listing?.count === 0 &&
        make("li.note", {}, hint(prefix ? "No key has this prefix." : "The store is empty.")),
      next &&
        make(
          "li.note",
          {},
          button("Next page", () => turn([...starts, next])),
          hint(counted(listing.count - shown, "more key")),
        ),
    );
  }

  /** @type {(prefix: string, entry: Entry, parent: Folder) => Element} */
  #entry(prefix, entry, parent) {
    const key = atob(entry.key);
    const name = key.slice(prefix.lastIndexOf("/") + 1);
    const toggle = () => {
      if (!this.folders.delete(key)) this.#open(key, []);
      this.#render();
    };
    const attributes = entry.isFolder
      ? { "aria-expanded": String(this.folders.has(key)), onclick: toggle }
      : { "aria-current": key === this.selected, onclick: () => this.navigate({ key }) };
    return make(
      "li",
      {},
      make(
        "button.row",
        { ...attributes, "data-changed": parent.changed?.has(entry.key) },
        name ? showKey(name) : make("span.hint", {}, "(the prefix itself)"),
        entry.isFolder && make("span.count", {}, formatCount(entry.count)),
        entry.size && showSize(entry.size),
      ),
      entry.isFolder && this.#list(key),
    );
  }
}
