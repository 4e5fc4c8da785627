// Tracks whether data that the page refreshes is still current.

import { DeniedError, messageOf } from "./api.js";
import { make } from "./dom.js";

/** Data is old after this time without a response. It is usually refreshed once a second. */
const AGE_MS_MAX = 4_000;

export class Freshness {
  /** The time of the last response, or null while there is no data. @type {number | null} */
  receivedMs = null;
  /** Whether no quorum has confirmed that response. */
  isStale = false;
  /** The failure of the last request, or "". */
  error = "";
  /** Whether that failure means that the data must no longer be shown. */
  isDenied = false;

  /** @param {{ isStale: boolean }} response */
  receive({ isStale }) {
    Object.assign(this, { receivedMs: Date.now(), isStale, error: "", isDenied: false });
  }

  /** @param {unknown} error */
  fail(error) {
    this.error = messageOf(error);
    this.isDenied = error instanceof DeniedError;
    if (this.isDenied) this.receivedMs = null;
  }

  /** The reason why the data may be stale, or null. */
  get doubt() {
    if (this.receivedMs === null) return null;
    if (this.isStale && !this.error) return "no quorum";
    if (!this.error && Date.now() - this.receivedMs < AGE_MS_MAX) return null;
    return `read at ${new Date(this.receivedMs).toLocaleTimeString()}`;
  }

  /** A warning to show beside the data, unless it is current. */
  mark() {
    const { doubt } = this;
    return doubt && make("span.warning.stale", {}, `${doubt}, possibly stale`);
  }
}
