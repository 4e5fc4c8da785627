// The JSON API of the crate `kvraft-ui`. Keys and values are base64 in all of these types.

/**
 * @typedef {{ version: string, term: number, applied: number, hasLeader: boolean,
 *   sizeBytes: number, usedBytes: number, quotaBytes: number }} Status
 * @typedef {{ id: string, name: string, address: string, role: string, isVoter: boolean,
 *   error: string | null, status: Status | null, lag: number | null,
 *   latency: { syncSeconds: number | null, roundTripSeconds: number | null },
 *   gauges: Partial<Record<string, number>> }} Member
 * @typedef {{ kind: string, severity: "critical" | "warning", members: string[],
 *   memberIds: string[], cause: string, advice: string, command: string }} Finding
 * @typedef {{ name: string, reads: number, writes: number, bytes: number }} Rate
 * @typedef {"reads" | "writes" | "readLatency" | "writeLatency" | "syncLatency"} Measure
 * @typedef {{ time: number, term: number, leader: string | null }
 *   & Record<Measure, number | null>} Point
 * @typedef {{ has_proxies: boolean, servers: { number: number, state: string }[],
 *   blocked: [number, number][], message: string }} Local
 * @typedef {{ members: Member[], leader: string | null, term: number, revision: number,
 *   findings: Finding[], unchecked: string[],
 *   top: { prefixes: Rate[], clients: Rate[], error: string | null } | null,
 *   metricsError: string | null, points: Point[], local: Local | null }} Overview
 * @typedef {{ liveBytes: number, historyBytes: number | null, isExact: boolean }} Size
 * @typedef {{ key: string, isFolder: boolean, count: number, revision: number,
 *   size: Size | null }} Entry
 * @typedef {{ entries: Entry[], count: number, next: string | null, hasSmaller: boolean,
 *   revision: number, isStale: boolean,
 *   measured: { size: Size | null, revision: number, warning: string | null } | null }} Listing
 * @typedef {{ step: string, done: number, total: number, isFinished: boolean }} Progress
 * @typedef {{ keys: string[], searchedCount: number, next: string | null, revision: number,
 *   isStale: boolean }} Matches
 * @typedef {{ key: string } | { prefix: string } | { range: { start: string, end: string } }} Grant
 * @typedef {{ kind: "version", revision: number, createRevision: number, version: number,
 *   value: string, sizeBytes: number, lease: string | null, yaml: string | null,
 *   isHidden: boolean }} Version
 * @typedef {Version | { kind: "deletion", revision: number }} KeyEvent
 * @typedef {{ kind: "known" | "more" | "compacted" | "unsearched" }
 *   | { kind: "searched", after: number }} Rest
 * @typedef {{ revision: number, events: KeyEvent[], rest: Rest, isStale: boolean,
 *   lease: { id: string, ttl: [number, number] | null } | null }} KeyHistory
 * @typedef {{ revision: number, isDelete: boolean, timeMs: number, client: string,
 *   user: string }} Change
 * @typedef {{ changes: Change[], isSupported: boolean, isDenied: boolean }} Writers
 * @typedef {{ session: { user: string | null, isWritable: boolean }, cluster: Overview,
 *   list: Listing, readable: Grant[], key: KeyHistory,
 *   measure: Progress, search: Matches, value: { value: string },
 *   recreate: { outcome: "created" | "leaseEnded" | "exists" },
 *   writers: Writers, write: { isWritten: boolean }, fault: Local }} Responses
 */

/**
 * The selection of the Keys tab, as bytes. Unless `end` is empty, it and `start` limit the keys to
 * a range.
 * @typedef {{ prefix: string, find: string, key: string, start: string, end: string }} Place
 * @typedef {(change: Partial<Place>) => void} Navigate
 */

/** @type {Place} */
export const NOWHERE = { prefix: "", find: "", key: "", start: "", end: "" };

/** The fields that select the keys of a listing or a search. @param {Place} place */
export const scopeOf = ({ prefix, start, end }) => ({
  prefix: btoa(prefix),
  range: end ? { start: btoa(start), end: btoa(end) } : null,
});

export class DeniedError extends Error {}

/** The request may have taken effect, or may still do so. */
export class UnconfirmedError extends Error {}

/**
 * @template {keyof Responses} Name
 * @param {Name} name
 * @param {unknown} [request]
 * @returns {Promise<Responses[Name]>}
 */
export async function call(name, request = null) {
  const options = { method: "POST", body: JSON.stringify(request) };
  const response = await fetch(`api/${name}`, options).catch(() => {
    throw new UnconfirmedError("kvraft ui has stopped. Start it again, and open its new address.");
  });
  if (!response.ok) throw new Error((await response.text()) || response.statusText);
  const result = await response.json();
  if (!result.error) return result;
  if (result.kind === "denied") throw new DeniedError(result.error);
  throw result.kind === "unconfirmed"
    ? new UnconfirmedError(result.error)
    : new Error(result.error);
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));

/**
 * Runs `task` about once a second while the page is visible. After a slow run it pauses for
 * `backoff` times as long, which limits the load that the page puts on a cluster.
 * @param {() => Promise<unknown>} task
 * @param {number} backoff
 */
export async function poll(task, backoff) {
  for (;;) {
    const began = performance.now();
    if (!document.hidden) await task().catch(reportError);
    const took = performance.now() - began;
    const pause = Math.max(1000 - took, Math.min(took * backoff, 10_000));
    await new Promise((resume) => setTimeout(resume, pause));
  }
}
