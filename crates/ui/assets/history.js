// The versions and deletions of one key that the page has loaded.

/** @import { Change, KeyEvent, KeyHistory, Rest, Version, Writers } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { Actions } from "./actions.js";
import { call, messageOf } from "./api.js";
import { showLines } from "./changes.js";
import { button, hint, make } from "./dom.js";
import { formatCount } from "./text.js";
import { compare, describeValue, showValue } from "./values.js";

const EVENTS_PER_PAGE = 10;
/** The lines of a version that are shown at first, and that each click adds. */
const LINE_COUNT_FIRST = 60;
const LINE_COUNT_STEP = 1_000;
/** The server that recorded a writer may be slow, or may not have recorded it yet. */
const WRITER_ATTEMPTS_MAX = 5;

/** The locale `sv` formats the local time as in ISO 8601. @param {Change} change */
export const writerOf = ({ user, client, timeMs }) =>
  `${user ? `${user} from ${client}` : client}, ${new Date(timeMs).toLocaleString("sv")}`;

export class History {
  /** @type {KeyHistory | null} */
  latest = null;
  /** Consecutive events, newest first. @type {KeyEvent[]} */
  events = [];
  /** The history before the oldest of them. @type {Rest} */
  rest = { kind: "unsearched" };
  eventCountMax = EVENTS_PER_PAGE;
  hasSearched = false;
  /** The failure of the last request for earlier events. */
  error = "";
  /** @type {Writers | null} */
  writers = null;
  writerAttemptsLeft = 0;
  /** The number of lines that the user has asked for. @type {WeakMap<Version, number>} */
  lineCounts = new WeakMap();
  /** The versions that are shown whole, instead of as changes. @type {WeakSet<Version>} */
  expanded = new WeakSet();

  /**
   * @param {string} key In base64.
   * @param {boolean} isRevealed Whether the user has asked to see the data of a Secret.
   * @param {() => void} redraw
   */
  constructor(key, isRevealed, redraw) {
    this.key = key;
    this.isRevealed = isRevealed;
    this.redraw = redraw;
    this.actions = new Actions(redraw);
  }

  get versions() {
    return this.events.filter((event) => event.kind === "version");
  }

  get current() {
    return this.versions.find(({ revision }) => revision === this.latest?.revision);
  }

  /** Loads the events since the last call, which must have ended. */
  async loadNewer() {
    const { key, isRevealed } = this;
    const seen = this.latest?.revision;
    const known = this.events.at(0)?.revision ?? 0;
    const knownLease = this.current?.lease;
    const latest = await call("key", { key, isRevealed, seen, known, knownLease });
    this.latest = latest;
    if (latest.revision === seen) return latest;
    const isContinued = latest.rest.kind === "known";
    this.events = [...latest.events, ...(isContinued ? this.events : [])];
    if (!isContinued) this.rest = latest.rest;
    if (this.events.splice(this.eventCountMax).length > 0) this.rest = { kind: "more" };
    this.writerAttemptsLeft = WRITER_ATTEMPTS_MAX;
    this.redraw();
    return latest;
  }

  /** Loads the writers. Searches for an earlier deletion once, if one is likely. */
  async loadDetails() {
    if (this.writerAttemptsLeft > 0) {
      this.writerAttemptsLeft--;
      this.writers = await call("writers", { key: this.key });
      const [last] = this.writers.changes;
      if (last?.revision >= (this.events.at(0)?.revision ?? 0)) this.writerAttemptsLeft = 0;
      this.redraw();
    }
    if (this.hasSearched || this.rest.kind !== "unsearched" || this.latest?.isStale) return;
    const oldest = this.events.at(-1);
    if (oldest && !this.writers?.changes.some((it) => it.revision < oldest.revision)) return;
    this.hasSearched = true;
    void this.actions.run(() => this.#loadEarlier());
  }

  async #loadEarlier() {
    const { key, isRevealed } = this;
    const oldest = this.events.at(-1);
    const before = oldest?.revision ?? Number.MAX_SAFE_INTEGER;
    this.error = "";
    try {
      const { events, rest } = await call("key", { key, isRevealed, before });
      // New events may have replaced the list in the meantime.
      if (this.events.at(-1) !== oldest) return;
      this.events.push(...events);
      this.rest = rest;
      this.eventCountMax = Math.max(this.eventCountMax, this.events.length + EVENTS_PER_PAGE);
    } catch (error) {
      this.error = messageOf(error);
    }
  }

  /** @type {(downloadButton: (version: Version) => Element) => Child[]} */
  show(downloadButton) {
    if (!this.latest) return [];
    const items = this.events.map((event, index) => {
      if (event.kind === "deletion") return make("li", {}, this.#heading("Deleted", event));
      const title = event.version === 1 ? "Created" : `Version ${formatCount(event.version)}`;
      const isExpanded = this.expanded.has(event);
      const toggle = () => {
        if (!this.expanded.delete(event)) this.expanded.add(event);
        this.redraw();
      };
      const actions = make(
        "div.actions",
        {},
        isExpanded && downloadButton(event),
        button(isExpanded ? "Show changes" : "Show value", toggle),
      );
      const body = isExpanded
        ? [describeValue(event), ...showValue(event)]
        : this.#changes(this.events.at(index + 1), event);
      return make("li", {}, this.#heading(title, event, actions), ...body);
    });
    return [
      make("h3", {}, "History"),
      make("ol", {}, ...items),
      this.#end(),
      this.error && make("p.bad", { role: "alert" }, this.error),
    ];
  }

  /** @type {(title: string, event: KeyEvent, actions?: Element) => Element} */
  #heading(title, { revision }, actions) {
    const change = this.writers?.changes.find((it) => it.revision === revision);
    const about = hint(`revision ${formatCount(revision)}`, change && ` · ${writerOf(change)}`);
    return make("div.bar", {}, make("h4", {}, title), about, actions);
  }

  /** @type {(previous: KeyEvent | undefined, version: Version) => Child[]} */
  #changes(previous, version) {
    const { lines, note } = compare(previous?.kind === "version" ? previous : undefined, version);
    const count = this.lineCounts.get(version) ?? LINE_COUNT_FIRST;
    const showMore = () => {
      this.lineCounts.set(version, count + LINE_COUNT_STEP);
      this.redraw();
    };
    return [note && hint(note), lines.length > 0 && showLines(lines, count, showMore)];
  }

  #end() {
    const { rest, actions, events } = this;
    if (rest.kind === "compacted") return hint("Earlier revisions have been compacted.");
    if (rest.kind === "searched") {
      const none = events.length ? "No earlier version was found" : "No version was found";
      if (rest.after <= 1) return hint(`${none}.`);
      const start = `revision ${formatCount(rest.after)}`;
      return hint(`${none} since ${start}. Older ones are compacted, or too far back to search.`);
    }
    const label = rest.kind === "more" ? "Earlier versions" : "Search for earlier versions";
    return actions.button(actions.isRunning ? "Reading the history…" : label, () =>
      this.#loadEarlier(),
    );
  }
}
