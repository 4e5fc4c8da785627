// The prefix tree. Each open folder holds one page of entries, so the size of the store affects
// neither the page's memory nor the cost of a refresh.

/** @import { Entry, Grant, Listing, Navigate, Place } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { NOWHERE, call, scopeOf } from "./api.js";
import { button, hint, make, render } from "./dom.js";
import { Freshness } from "./freshness.js";
import { loadGrants, showGrants } from "./grants.js";
import { Measurement, hasOldSizes, showSize } from "./sizes.js";
import { counted, formatCount, showKey } from "./text.js";

/**
 * `starts` holds the first key of each page after the first, up to the current one.
 * @typedef {{ starts: string[], listing?: Listing, changed?: Set<string>, freshness: Freshness,
 *   grants: Grant[] | null, request: number }} Folder
 */

export class Tree {
  /** The open folders, by prefix. @type {Map<string, Folder>} */
  folders = new Map();
  place = NOWHERE;
  measurement = new Measurement(
    () => this.render(),
    () => this.#relist(),
  );

  /**
   * @param {HTMLElement} host
   * @param {Navigate} navigate
   */
  constructor(host, navigate) {
    this.host = host;
    this.navigate = navigate;
  }

  /** Shows the keys with the place's prefix, and opens the folders above its key. @param {Place} place */
  show(place) {
    const { prefix: root, key, start, end } = place;
    const before = this.place;
    if (root !== before.prefix || start !== before.start || end !== before.end)
      this.folders.clear();
    const prefixes = [root];
    if (key.startsWith(root) && key !== before.key) {
      const slashes = [...key.slice(root.length).matchAll(/\//g)].slice(0, 16);
      prefixes.push(...slashes.map(({ index }) => key.slice(0, root.length + index + 1)));
    }
    this.place = place;
    for (const prefix of prefixes) if (!this.folders.has(prefix)) this.#open(prefix, []);
    this.render();
  }

  /**
   * Reloads the visible folders. An unchanged revision would not show that the cluster has lost its
   * quorum, or the user a permission.
   * @type {(prefix?: string) => Promise<void>}
   */
  async refresh(prefix = this.place.prefix) {
    const folder = this.folders.get(prefix);
    if (!folder) return;
    await this.#load(prefix, folder);
    for (const { key, isFolder } of folder.listing?.entries ?? []) {
      if (isFolder) await this.refresh(atob(key));
    }
  }

  /** Returns to the first pages, after a change of the sizes or of the order. */
  #relist() {
    for (const folder of this.folders.values()) folder.starts = [];
    return this.refresh();
  }

  /** @type {(prefix: string, starts: string[]) => void} */
  #open(prefix, starts) {
    const folder = { starts, freshness: new Freshness(), grants: null, request: 0 };
    this.folders.set(prefix, folder);
    void this.#load(prefix, folder);
  }

  /** @type {(prefix: string, folder: Folder) => Promise<void>} */
  async #load(prefix, folder) {
    const request = ++folder.request;
    const from = folder.starts.at(-1);
    const isBySize = this.measurement.isBySize && !from;
    try {
      const listing = await call("list", { ...scopeOf({ ...this.place, prefix }), from, isBySize });
      if (request !== folder.request) return;
      /** @param {Entry} entry */
      const state = ({ count, revision }) => `${count} ${revision}`;
      const before = new Map(folder.listing?.entries.map((it) => [it.key, state(it)]));
      const isComparable = folder.listing && folder.listing.revision !== listing.revision;
      const changed = listing.entries.filter((it) => before.get(it.key) !== state(it));
      folder.changed = new Set(isComparable ? changed.map(({ key }) => key) : []);
      folder.listing = listing;
      folder.freshness.receive(listing);
    } catch (error) {
      if (request !== folder.request) return;
      folder.freshness.fail(error);
      if (folder.freshness.isDenied) {
        folder.listing = undefined;
        folder.grants = await loadGrants();
      }
    }
    this.render();
  }

  render() {
    const { prefix, end } = this.place;
    const root = this.folders.get(prefix);
    if (!root) return;
    const { listing, starts, freshness } = root;
    render(
      this.host,
      make(
        "p.hint.total",
        {},
        listing && counted(listing.count, "key"),
        listing && starts.length > 0 && " from here on",
        listing?.revision ? ` at revision ${formatCount(listing.revision)}` : null,
        freshness.mark(),
      ),
      listing && !end && this.measurement.show(prefix, listing),
      this.#list(prefix),
      prefix &&
        listing?.entries.length === 0 &&
        button("Show the history of this key", () => this.navigate({ key: prefix })),
    );
  }

  /** @type {(prefix: string) => Child} */
  #list(prefix) {
    const folder = this.folders.get(prefix);
    if (!folder) return null;
    const { listing, starts, freshness, grants } = folder;
    /** @type {(label: string, starts: string[]) => Element} */
    const turn = (label, starts) =>
      button(label, () => {
        this.#open(prefix, starts);
        this.render();
      });
    /** @type {(...children: Child[]) => Element} */
    const note = (...children) => make("li.note", {}, ...children);
    const next = listing?.next;
    const shown = listing?.entries.reduce((sum, { count }) => sum + count, 0) ?? 0;
    const isWholeStore = !prefix && !this.place.end && starts.length === 0;
    return make(
      "ul",
      {},
      freshness.error && make("li.note.bad", {}, freshness.error),
      ...(freshness.isDenied ? showGrants(grants, this.navigate) : []),
      !listing && !freshness.error && note(hint("Loading…")),
      starts.length > 0 && note(turn("Previous page", starts.slice(0, -1))),
      ...(listing?.entries ?? []).map((entry) => this.#entry(prefix, entry, folder)),
      listing?.entries.length === 0 &&
        note(hint(isWholeStore ? "The store is empty." : "No keys.")),
      listing?.hasSmaller && note(hint("Sort by name to see the smaller entries.")),
      next &&
        note(
          turn("Next page", [...starts, next]),
          hint(counted(listing.count - shown, "more key")),
        ),
    );
  }

  /** @type {(prefix: string, entry: Entry, parent: Folder) => Element} */
  #entry(prefix, entry, { changed, listing }) {
    const key = atob(entry.key);
    const name = key.slice(prefix.lastIndexOf("/") + 1);
    const toggle = () => {
      if (!this.folders.delete(key)) this.#open(key, []);
      this.render();
    };
    const attributes = entry.isFolder
      ? { "aria-expanded": String(this.folders.has(key)), onclick: toggle }
      : { "aria-current": key === this.place.key, onclick: () => this.navigate({ key }) };
    const doubt = entry.isFolder && this.folders.get(key)?.freshness.doubt;
    const count = entry.count === 0 ? "deleted" : entry.isFolder && formatCount(entry.count);
    return make(
      "li",
      {},
      make(
        "button.row",
        { ...attributes, "data-changed": changed?.has(entry.key) },
        name ? showKey(name) : make("span.hint", {}, "(the prefix itself)"),
        doubt && make("span.warning.stale", { title: `${doubt}, possibly stale` }, "stale?"),
        count && make("span.count", {}, count),
        entry.size && listing && showSize(entry.size, hasOldSizes(listing)),
      ),
      entry.isFolder && this.#list(key),
    );
  }
}
