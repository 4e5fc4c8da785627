// The Cluster tab: key figures, findings, members, plots, and the busiest prefixes and clients.

/** @import { Finding, Local, Member, Overview, Rate } from "./api.js" */
import { byId, fact, hint, make, meter, render } from "./dom.js";
import { Faults } from "./faults.js";
import { Plot } from "./plot.js";
import { counted, formatBytes, formatCount, formatLatency, formatRate, showKey } from "./text.js";

const NO_WRITE_LATENCY = "Servers time their writes only with the setting metrics=extensive.";

const throughput = new Plot(byId("throughput"), {
  title: "Throughput",
  unit: "requests per second",
  format: formatRate,
  topMin: 10,
  series: [
    ["reads", "reads"],
    ["writes", "writes"],
  ],
});
const latency = new Plot(byId("latency"), {
  title: "Latency",
  unit: "99th percentile",
  format: formatLatency,
  topMin: 0.001,
  series: [
    ["readLatency", "reads"],
    ["writeLatency", "writes"],
    ["syncLatency", "slowest disk sync"],
  ],
});

/** The overview that is shown. @type {Overview} */
let shown;
const faults = new Faults(
  () => showCluster(shown),
  (local) => (shown.local = local),
);

/** @type {(local: Local | null, member: Member | undefined) => Local["servers"][number] | undefined} */
const processOf = (local, member) =>
  local?.servers.find(({ number }) => number.toString(16) === member?.id);

/** @param {Finding} finding */
const toneOf = ({ severity }) => (severity === "critical" ? "bad" : "warning");

/** @param {Finding} finding */
const titleOf = ({ kind }) => kind.replaceAll("-", " ");

/** The cluster's state: a class name, and a few words. @param {Overview} overview */
export function health({ members, findings: [first], unchecked }) {
  if (members.every(({ role }) => role === "unreachable")) return ["bad", "no server responds"];
  if (first) {
    const names = first.members.join(", ");
    return [toneOf(first), names ? `${titleOf(first)}: ${names}` : titleOf(first)];
  }
  if (members.every(({ status }) => !status)) return ["", "status not available"];
  return unchecked.length ? ["", "not fully checked"] : ["good", "healthy"];
}

/** @param {Overview} overview */
export function showCluster(overview) {
  shown = overview;
  const { members, leader, term, revision, findings, points, top, local, metricsError } = overview;
  const voters = members.filter(({ isVoter }) => isVoter);
  const upCount = voters.filter(({ role }) => role !== "unreachable").length;
  const leading = members.find(({ name }) => name === leader);
  const reporter = leading ?? members.find(({ status }) => status);
  const keyCount = reporter?.gauges.etcd_debugging_mvcc_keys_total;
  const isKnown = members.some(({ status }) => status);
  /** @type {(name: string, value: string) => Element} */
  const figure = (name, value) => fact(name, isKnown ? value : "–");
  render(
    byId("figures"),
    figure("Leader", leader ?? "none"),
    figure("Term", formatCount(term)),
    figure("Voters up", `${upCount} of ${voters.length}`),
    figure("Revision", formatCount(revision)),
    figure("Keys", keyCount === undefined ? "–" : formatCount(keyCount)),
    figure("Findings", findings.length ? String(findings.length) : "none"),
  );
  showFindings(overview);
  render(byId("members"), ...members.map((member) => card(member, overview)));
  render(byId("faults"), ...(local ? faults.ofCluster(local, processOf(local, leading)) : []));
  const noMetrics = metricsError && `cannot read /metrics: ${metricsError}`;
  throughput.update(points, noMetrics ?? "no data yet");
  const lacksWrites = !noMetrics && points.every(({ writeLatency }) => writeLatency === null);
  latency.update(points, noMetrics ?? "no timed requests", lacksWrites ? NO_WRITE_LATENCY : "");
  const tables = top
    ? [
        busiest("prefixes", top.prefixes, top.error, (name) =>
          make(
            "a",
            { href: `#keys?${new URLSearchParams({ prefix: name })}` },
            showKey(atob(name) || "(top level)"),
          ),
        ),
        busiest("clients", top.clients, top.error, (name) => showKey(atob(name))),
      ]
    : [];
  render(byId("top"), ...tables);
}

/** @param {Overview} overview */
function showFindings({ findings, unchecked }) {
  /** @param {string} text Commands are between backticks. */
  const withCode = (text) => text.split("`").map((it, at) => (at % 2 ? make("code", {}, it) : it));
  const items = findings.map((finding) =>
    make(
      `li.${toneOf(finding)}`,
      { "data-kind": finding.kind },
      make(
        "h2",
        {},
        `${finding.severity === "critical" ? "Critical" : "Warning"}: ${titleOf(finding)}`,
      ),
      make("p", {}, finding.cause, " ", ...withCode(finding.advice)),
      make("p", {}, "Next: ", make("code", {}, finding.command)),
    ),
  );
  items.push(...unchecked.map((text) => make("li.hint", {}, `Not checked: ${text}`)));
  byId("findings").hidden = items.length === 0;
  render(byId("findings"), ...items);
}

/** @type {(member: Member, overview: Overview) => Element} */
function card(member, { members, local, term, findings }) {
  const { id, name, address, status, error, lag } = member;
  const { syncSeconds, roundTripSeconds } = member.latency;
  const own = findings.filter(({ memberIds }) => memberIds.includes(id));
  const process = processOf(local, member);
  const cutOff = members.filter((other) =>
    local?.blocked.some(
      (link) => link.map((number) => number.toString(16)).join() === `${id},${other.id}`,
    ),
  );
  const isCutOff = cutOff.length * 2 >= members.length;
  let { role } = member;
  if (process && process.state !== "running") role = process.state;
  else if (status && !status.hasLeader) role = "no leader";
  else if (status && role === "leader" && status.term < term) role = "deposed";
  const lagText = lag ? counted(lag, "entry", "entries") : "none";
  return make(
    "article.member",
    { "data-role": role, "data-cut": isCutOff, "aria-label": name },
    make("div.bar", {}, make("h3", {}, name), make("span.role", {}, role)),
    hint([address, id && `id ${id}`, status?.version].filter(Boolean).join(" · ")),
    make(
      "dl.facts",
      {},
      status && fact("Applied", `index ${formatCount(status.applied)}, term ${status.term}`),
      lag !== null &&
        fact("Lag", make(lag >= 1000 || (lag && !status) ? "span.warning" : "span", {}, lagText)),
      status && fact("Disk sync", syncSeconds === null ? "–" : formatLatency(syncSeconds)),
      roundTripSeconds !== null &&
        fact("Round trip", `${formatLatency(roundTripSeconds)} to the leader`),
      status && diskUse(member, status),
      scrub(member),
    ),
    make(
      "ul.alarms",
      {},
      error && make("li", {}, error),
      isCutOff && make("li.warning", {}, `cut off from ${cutOff.map((it) => it.name).join(", ")}`),
      ...(error ? [] : own).map((finding) => make(`li.${toneOf(finding)}`, {}, titleOf(finding))),
    ),
    local &&
      process &&
      make(
        "div.actions",
        {},
        ...faults.ofServer(local, process, cutOff.length < members.length - 1),
      ),
  );
}

/** @type {(member: Member, status: import("./api.js").Status) => Element} */
function diskUse({ gauges }, { sizeBytes, usedBytes, quotaBytes }) {
  const free = gauges.kvraft_disk_free_bytes;
  const limit = Math.min(quotaBytes || Infinity, sizeBytes + (free ?? Infinity));
  const title = `${formatBytes(usedBytes)} in use`;
  if (limit === Infinity) return fact("Disk", make("span", { title }, formatBytes(sizeBytes)));
  const room =
    limit === quotaBytes ? `quota ${formatBytes(limit)}` : `${formatBytes(limit - sizeBytes)} free`;
  const text = `${formatBytes(sizeBytes)} used, ${room}`;
  return fact("Disk", make("span", { title }, text), meter(sizeBytes / limit));
}

/** @param {Member} member */
function scrub({ gauges }) {
  const { kvraft_scrub_passes_total: passes, kvraft_scrubbed_bytes_total: bytes = 0 } = gauges;
  const { kvraft_damage_found_total: found, kvraft_damage_repaired_total: repaired = 0 } = gauges;
  if (passes === undefined) return null;
  const progress = passes ? counted(passes, "pass", "passes") : `${formatBytes(bytes)} checked`;
  if (!found) return fact("Scrub", passes || bytes ? `${progress}, no damage` : "not run yet");
  return fact(
    "Scrub",
    `${progress}, `,
    make("span.warning", {}, `${found} damaged, ${repaired} repaired`),
  );
}

/** @type {(what: string, rates: Rate[], error: string | null, show: (name: string) => Element) => Element} */
function busiest(what, rates, error, show) {
  const rows = rates.map(({ name, reads, writes, bytes }) =>
    make(
      "tr",
      {},
      make(
        "th",
        { scope: "row" },
        show(name),
        meter((reads + writes) / (rates[0].reads + rates[0].writes)),
      ),
      ...[formatCount(reads), formatCount(writes), formatBytes(bytes)].map((text) =>
        make("td", {}, text),
      ),
    ),
  );
  const head = make(
    "tr",
    {},
    make("th", { scope: "col" }, make("h2", {}, `Busiest ${what}`)),
    ...["reads/s", "writes/s", "bytes/s"].map((text) => make("th.hint", { scope: "col" }, text)),
  );
  return make(
    "section.panel",
    { id: `busiest-${what}` },
    make("table", {}, make("thead", {}, head), make("tbody", {}, ...rows)),
    rows.length === 0 && hint(error ?? "No load in the last few seconds."),
  );
}
