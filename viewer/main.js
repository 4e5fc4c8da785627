// The viewer: puts a page's runs on the stage and connects what is clicked and typed to what is shown.

import { byId, clamp, counted, formatCount, formatDate, formatTime, lowerBound, make } from "viewer/base.js";
import { drawCluster } from "viewer/cluster.js";
import { align } from "viewer/compare.js";
import { coneOf } from "viewer/cone.js";
import { decodeText } from "viewer/decode.js";
import { find, step } from "viewer/find.js";
import { History } from "viewer/history.js";
import { helpList, listen } from "viewer/keys.js";
import { layout } from "viewer/layout.js";
import { legend } from "viewer/legend.js";
import { read, write } from "viewer/link.js";
import { Live, isLive, sameOperation } from "viewer/live.js";
import { Minimap } from "viewer/minimap.js";
import { momentsPanel, neighbour } from "viewer/moments.js";
import { opening, reachBefore } from "viewer/opening.js";
import {
  eventPanel, failureBanner, headline, keyPanel, logsPanel, operationPanel, violationPart,
} from "viewer/panels.js";
import { Pointer } from "viewer/pointer.js";
import { failureName } from "viewer/rules.js";
import { Stage } from "viewer/stage.js";
import { answerOf, storyOf, storyOfAnswer } from "viewer/story.js";
import { tableView } from "viewer/table.js";
import { Theme } from "viewer/theme.js";

const LOG_ROWS = 60;
/** What times are of. */
const CLOCKS = { virtual: "virtual time", wall: "real time", logical: "in causal order" };
const PLAY_SHARE_PER_SECOND = 0.08;
/** A run that goes on is followed with so much in view, until somebody zooms: in nanoseconds. */
const LIVE_SPAN = 6e9;
/** While the view moves, panels and logs wait until it rests for so many milliseconds. */
const REST_MS = 100;
/** How long a short message stays visible, in milliseconds. */
const SAY_MS = 3000;
/** How near to the border of the view its moment may be, as a share. */
const MARGIN = 0.02;
/** "Close up" leaves out a first step that would make the view so many times as long. */
const LONG_WAIT = 10;

export class App {
  constructor(runs) {
    this.view = {
      from: 0, to: 1, now: 0, isSelected: false, query: "", only: false, cone: false,
      hidden: new Set(), key: "", tab: "event", table: false, operation: null, logs: true,
      logsBack: 0, speed: 1, messages: false, hiddenMoments: new Set(),
    };
    this.active = 0;
    this.stages = [];
    this.live = null;
    this.liveSpan = LIVE_SPAN;
    this.dirty = new Set();
    this.playing = null;
    this.themeName = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
    this.#connect();
    this.setRuns(runs);
    this.restore(read(location.hash));
    addEventListener("hashchange", () => {
      if (location.hash !== this.written) this.restore(read(location.hash));
    });
  }

  get stage() {
    return this.stages[this.active];
  }

  get end() {
    return Math.max(...this.stages.map((stage) => stage.history.end - stage.offset));
  }

  get begin() {
    return Math.min(...this.stages.map((stage) => -stage.offset));
  }

  setRuns(runs) {
    this.stages = runs.map((run) => new Stage(run));
    this.partingAt = null;
    this.violationAt = undefined;
    this.active = 0;
    if (this.stages.length === 2) this.partingAt = align(this.stages);
    byId("diagrams").replaceChildren(...this.stages.map((stage) => stage.element));
    for (const [number, stage] of this.stages.entries()) {
      stage.minimap = new Minimap(stage.strip, stage, (time) => this.center(time));
      stage.pointer = new Pointer(this, stage, number);
      stage.scroll.addEventListener("scroll", () => this.changed("view"));
    }
    this.view.from = this.begin;
    this.view.to = this.end + (this.end - this.begin) * 0.02;
    this.#describe();
    this.resize();
    const first = this.stages.findIndex((stage) => stage.run.violations.length > 0);
    if (this.partingAt != null) this.partingEvent();
    else if (first >= 0) this.nextViolation();
    else this.#open();
    // The key leads to the first one still.
    this.violationAt = undefined;
  }

  /** A run in which no rule was broken opens where most is to be seen, with what happened beside. */
  #open() {
    const part = isLive() ? null : opening(this.stage.history);
    if (!part) {
      if (isLive()) this.show(0, LIVE_SPAN);
      this.goTime(this.end);
      return;
    }
    this.view.tab = "moments";
    this.show(part.from, part.to);
    this.goTime(part.now);
  }

  /** The run has gone on, or went back: the view goes with its end if that was in view, or if `isForced`. */
  replaceRun(run, now, isForced) {
    const [stage] = this.stages;
    const { view } = this;
    const wasEnd = this.end;
    if (isForced) view.operation = null;
    const isFollowed = isForced || (!view.isSelected && !view.operation && (wasEnd <= view.to || view.now >= wasEnd));
    view.operation &&= sameOperation(run, view.operation);
    stage.run = run;
    stage.history = new History(run);
    stage.history.end = Math.max(now, 1);
    stage.history.lastingUntil = now + 1;
    stage.found = find(stage.history, view.query);
    stage.minimap.key = null;
    const isNewLayout = stage.painter.layout?.lanes.length !== run.nodes.length - view.hidden.size;
    this.#describe();
    if (isNewLayout) this.resize();
    else stage.painter.layout = layout(run, view.hidden, stage.scroll.clientHeight);
    if (stage.event >= run.count) view.isSelected = false;
    stage.story = null;
    if (isFollowed || view.now > this.end) {
      view.now = this.end;
      view.isSelected = false;
      const span = this.liveSpan;
      this.show(this.end - span * 0.92, this.end + span * 0.08);
    }
    if (!view.isSelected) this.#settle();
    this.#refreshCauses();
    this.changed("view", "moment", "panel", "chrome");
  }

  // What is shown.

  restore(link) {
    const { view } = this;
    if (link.theme) this.themeName = link.theme;
    this.setTheme(this.themeName);
    view.hidden = new Set((link.hidden ?? "").split(",").filter(Boolean));
    view.only = link.only;
    view.messages = link.messages;
    view.key = link.key ?? "";
    view.tab = link.tab ?? view.tab;
    view.table = link.table;
    view.logs = !link.nologs;
    view.hiddenMoments = new Set((link.omitted ?? "").split(",").filter(Boolean));
    if (link.stage !== undefined && this.stages[link.stage]) this.active = link.stage;
    this.search(link.query ?? "");
    byId("search").value = view.query;
    byId("only").checked = view.only;
    if (link.event !== undefined && link.event < this.stage.run.count) this.go(link.event, false);
    else if (link.now !== undefined) this.goTime(link.now);
    view.operation = this.stage.run.operations[link.operation] ?? view.operation;
    view.cone = link.cone;
    this.#refreshCauses();
    if (link.from !== undefined && link.to > link.from) this.show(link.from, link.to);
    this.changed("view", "moment", "panel", "chrome");
  }

  /** Marks parts of the page to be made anew in the next frame. */
  changed(...parts) {
    for (const part of parts) this.dirty.add(part);
    if (this.request) return;
    this.request = requestAnimationFrame(() => {
      this.request = null;
      this.render();
    });
  }

  render() {
    const { dirty } = this;
    this.dirty = new Set();
    const began = performance.now();
    this.#paint();
    this.paintTime = performance.now() - began;
    // First, since it unhides the table, and what is hidden cannot scroll.
    if (dirty.has("chrome")) this.#chrome();
    if (dirty.has("moment")) this.#moment();
    if (dirty.has("panel") || dirty.has("moment")) this.#panel();
    this.#link();
  }

  #paint() {
    if (!this.view.table) {
      for (const stage of this.stages) {
        // A diagram that has never been visible has no layout.
        if (!stage.painter.layout) continue;
        stage.painter.paint(this.view, this.colors);
        stage.minimap.paint(this.view, this.colors, this.width);
      }
    }
  }

  resize() {
    const box = byId("diagrams").getBoundingClientRect();
    this.width = Math.max(box.width, 300);
    for (const stage of this.stages) {
      const { clientHeight, clientWidth } = stage.scroll;
      if (clientWidth > 0) stage.painter.resize(clientWidth, clientHeight, this.view.hidden);
      stage.strip.style.height = "44px";
    }
    this.changed("view");
  }

  setTheme(name) {
    this.themeName = name;
    document.documentElement.dataset.theme = name;
    this.colors = new Theme(document.documentElement);
    this.#legend();
    this.changed("view");
  }

  /** What the signs mean that there are: made anew when there are others. */
  #legend() {
    if (!this.colors) return;
    const runs = this.stages.map(({ run }) => run);
    const kinds = runs.flatMap(({ bands, operations, violations }) =>
      [...new Set(bands.map(({ kind }) => kind)), operations.length > 0, violations.length > 0]);
    const key = `${this.themeName} ${kinds.join()}`;
    if (key === this.legendKey) return;
    this.legendKey = key;
    byId("legend").replaceChildren(legend(this.colors, runs));
  }

  #describe() {
    this.#legend();
    const { run } = this.stages[0];
    const title = this.stages.map((stage) => stage.run.title).join("  ·  against  ·  ");
    byId("title").textContent = title;
    document.title = `${title} · kvraft`;
    const countOf = (kind) => run.nodes.filter((node) => node.kind === kind).length;
    const clientCount = run.totals?.clients ?? countOf("client");
    byId("about").replaceChildren(
      run.origin ? `from ${formatDate(run.origin)} · ` : "",
      `${counted(countOf("server"), "server")}, `,
      clientCount > 0 ? `${counted(clientCount, "client")}, ` : "",
      `${counted(run.count, "recorded event")}, ${CLOCKS[run.clock]}`,
      ...(run.command ? [" · ", make("code", { title: "makes this run again" }, run.command)] : []),
      run.version ? ` · ${run.version}` : "");
    byId("explanation").hidden = !run.explanation;
    byId("explanation").textContent = run.explanation;
    byId("close-other").hidden = this.stages.length < 2;
    const truncated = this.stages.map((stage) => stage.run.truncated).filter(Boolean);
    byId("truncated").hidden = truncated.length === 0;
    byId("truncated").textContent = `This recording is not whole: ${truncated.join("; ")}.`;
    const broken = this.#violations();
    this.#banner(broken[0]);
    const verdict = byId("verdict");
    verdict.className = broken.length ? "broken" : run.seed === null ? "" : "clean";
    // Of what was not simulated nobody has judged whether it is clean.
    verdict.textContent = broken.length ? `⚠ ${failureName(broken[0].violation.check)}`
      : run.seed === null ? "What happened"
        : this.live ? "✓ no rule is broken so far" : "✓ no rule was broken";
    verdict.title = `${broken.length ? `${broken[0].violation.text}: ` : ""}what happened, in a list`;
    const kinds = [...new Set(this.stages.flatMap(({ run: { shapes } }) => shapes.map((shape) => shape.kind)))];
    byId("suggestions").replaceChildren(...kinds.sort().map((kind) =>
      make("option", { value: `kind:${kind}` })));
  }

  /** Shows the banner of a violation, or hides it if there is none. */
  #banner(broken) {
    byId("failure").hidden = !broken;
    if (!broken) return;
    const { violation, number, stage } = broken;
    byId("failure").replaceChildren(...failureBanner(stage.history, violation, (operation) => {
      this.active = number;
      this.goTime((operation.to ?? operation.from) - stage.offset);
      this.chooseOperation(operation);
    }));
  }

  #violations() {
    return this.stages.flatMap((stage, number) =>
      stage.run.violations.map((violation) => ({ violation, number, stage })));
  }

  #chrome() {
    const { view } = this;
    byId("cone").setAttribute("aria-pressed", view.cone);
    byId("table").setAttribute("aria-pressed", view.table);
    byId("messages").setAttribute("aria-pressed", view.messages);
    byId("table-host").hidden = !view.table;
    byId("diagrams").hidden = view.table;
    byId("diagrams").style.display = view.table ? "none" : "";
    byId("logs-host").hidden = !this.stages.some((stage) => stage.history.hasLogs);
    byId("logs-host").classList.toggle("closed", !view.logs);
    byId("logs-toggle").textContent = view.logs ? "hide" : "show";
    for (const name of ["moments", "event", "key", "filter", "live"]) {
      byId(`tab-${name}`).setAttribute("aria-selected", view.tab === name);
    }
    const { found } = this.stage;
    byId("search-form").classList.toggle("searched", found !== null);
    byId("found").textContent = found
      ? `${formatCount(found.events.length)} match${found.events.length === 1 ? "" : "es"}` : "";
    this.stages.forEach((stage, number) =>
      stage.element.classList.toggle("active", this.stages.length > 1 && number === this.active));
    for (const stage of this.stages) {
      stage.element.querySelector(".name").hidden = this.stages.length === 1;
    }
  }

  #moment() {
    const { run, shown, offset } = this.stage;
    const time = this.view.now + offset;
    byId("moment").textContent =
      (run.origin ? `${formatDate(run.origin + time / 1e6).slice(11, 23)} · ` : "")
      + `${formatTime(time, run.clock, 1000)} · #${formatCount(Math.max(shown, 0))}`;
    const share = (this.view.now - this.begin) / (this.end - this.begin);
    byId("scrub").value = String(Math.round(share * 10000));
    byId("scrub").setAttribute("aria-valuetext", formatTime(time, run.clock, 1e6));
    // In a finished run, the faults that were never repaired end with the run.
    const at = isLive() ? time : Math.min(time, this.stage.history.end - 1);
    byId("cluster").replaceChildren(drawCluster(this.stage.history, shown, at));
    if (this.view.logs) this.#logs();
    if (this.view.table) this.#table();
  }

  #logs() {
    const { table, newest, to } = logsPanel(this.stage, LOG_ROWS, this.view.logsBack, this.view.key);
    this.view.logsBack = clamp(this.view.logsBack, 0, Math.max(newest - 1, 0));
    this.logsAt = to;
    byId("logs").replaceChildren(table);
    const { run, shown } = this.stage;
    if (run.violations.some(({ event }) => event === shown)) {
      keepInSight(byId("logs"), [...table.querySelectorAll("tr.uneven")].at(-1));
    }
    const at = formatTime(this.view.now + this.stage.offset, this.stage.run.clock, 1e6);
    byId("logs-title").textContent = `Logs of all servers at ${at}`;
  }

  #table() {
    byId("table-host").replaceChildren(tableView(this.stage, (event) => this.go(event)));
    byId("table-host").querySelector("tr.selected")?.scrollIntoView({ block: "nearest" });
  }

  #panel() {
    const { view, stage } = this;
    const go = (event) => this.go(event);
    const goTime = (time) => this.goTime(time - stage.offset);
    const choose = (key) => this.chooseKey(key);
    const parts = {
      moments: () => momentsPanel(stage, { now: view.now + stage.offset, chosen: this.moment, hidden: view.hiddenMoments, isLive: isLive() },
        (moment) => this.goMoment(moment), (group) => this.toggleMoments(group)),
      event: () => (view.operation
        ? operationPanel(stage, view.operation, { go, goTime, choose }) : eventPanel(stage, view.isSelected, go, choose)),
      key: () => keyPanel(stage, view.key, choose, goTime, (operation) => this.chooseOperation(operation, false)),
      filter: () => this.#filterPanel(),
      live: () => (this.live ? [this.live.panel.element] : []),
    };
    const panel = byId("panel");
    // The live panel updates itself, and would lose the focus if it were inserted again.
    if (view.tab === "live" && this.live?.panel.element.isConnected) return;
    // A button that is made anew between press and release is not clicked, and a menu closes.
    const key = `${view.tab} ${view.key}`;
    const isInUse = panel.matches(":active") || panel.querySelector("select:focus") !== null;
    if (this.live?.status.running && isInUse && panel.dataset.key === key) return;
    panel.dataset.key = key;
    const extra = view.tab === "event" ? this.#verdictParts() : [];
    byId("panel").replaceChildren(...extra, ...(parts[view.tab] ?? parts.event)());
    const current = { moments: "[aria-current]", key: "tr.now" }[view.tab];
    if (current) keepInSight(byId("panel"), byId("panel").querySelector(current));
  }

  /** Verdicts over the whole run belong to no event: they are said when their moment is shown. */
  #verdictParts() {
    const { run, event, history } = this.stage;
    const isShown = (one) => one.event === null && Math.min(event, run.count - 1) === history.eventAt(one.at);
    return run.violations.filter(isShown).map(violationPart);
  }

  #filterPanel() {
    const { view } = this;
    const groups = ["server", "client", "coordinator", "world"].map((kind) => {
      const names = [...new Set(this.stages.flatMap(({ run }) =>
        run.nodes.filter((node) => node.kind === kind).map((node) => node.name)))];
      if (names.length === 0) return null;
      return make("fieldset", {}, make("legend", {}, `${kind}s`), ...names.map((name) => {
        const box = make("input", { type: "checkbox", checked: !view.hidden.has(name),
          onchange: () => this.toggleNode(name) });
        return make("label", {}, box, ` ${name}`);
      }));
    });
    const word = (text) => make("button", { type: "button", class: "link", onclick: () => {
      byId("search").value = text;
      this.search(text);
    } }, text);
    const { run } = this.stage;
    const kinds = [...new Set(run.shapes.map((shape) => shape.kind))].sort();
    return [
      make("h2", {}, "Lanes"), ...groups.filter(Boolean),
      make("h2", {}, "Find"),
      make("p", { class: "links" }, ...["is:rare", "fate:lost", "-kind:Heartbeat"].map(word)),
      make("p", { class: "links" }, ...kinds.map((kind) => word(`kind:${kind}`))),
    ];
  }

  #link() {
    clearTimeout(this.linking);
    this.linking = setTimeout(() => this.writeLink(), 120);
  }

  writeLink() {
    const { view } = this;
    const link = {
      from: Math.round(view.from), to: Math.round(view.to),
      event: view.isSelected ? this.stage.event : null,
      now: view.isSelected ? null : Math.round(view.now),
      query: view.query, only: view.only, messages: view.messages, cone: view.cone,
      hidden: [...view.hidden].join(","), key: view.key, tab: view.tab, table: view.table,
      theme: this.themeName, stage: this.active === 0 ? "" : this.active,
      operation: view.operation && this.stage.run.operations.indexOf(view.operation),
      nologs: !view.logs, omitted: [...view.hiddenMoments].join(","),
    };
    this.written = write(link) + (globalThis.linkSuffix?.() ?? "");
    history.replaceState(null, "", this.written);
  }

  // Moments and events.

  /** Selects an event of the active run, and brings it into view. */
  go(event, isShown = true) {
    const { stage, view } = this;
    if (event < 0 || event >= stage.run.count) return;
    view.operation = stage.history.operationSentBy(event) ?? null;
    view.isSelected = true;
    view.logsBack = 0;
    view.now = stage.run.at[event] - stage.offset;
    this.#settle();
    stage.event = stage.shown = event;
    if (isShown) this.#bringIntoView();
    this.#refreshCauses();
    this.#say(`${headline(stage.history, event)}, ${stage.history.name(stage.run.node[event])}`, "quiet");
    this.changed("view", "moment", "panel");
  }

  /** Every run shows its state at this moment. */
  goTime(time) {
    const { view } = this;
    view.now = clamp(time, this.begin, this.end);
    view.isSelected = false;
    view.operation = null;
    view.logsBack = 0;
    this.#settle();
    this.#bringIntoView();
    this.#refreshCauses();
    this.changed("view", "moment", "panel");
  }

  #settle() {
    for (const stage of this.stages) {
      stage.event = stage.shown = stage.history.eventAt(this.view.now + stage.offset);
    }
  }

  /** The moment stays in view when that moves on, and roles and logs with it. */
  #carry() {
    const { view } = this;
    const margin = (view.to - view.from) * MARGIN;
    const now = clamp(clamp(view.now, view.from + margin, view.to - margin), this.begin, this.end);
    if (now === view.now) return;
    view.now = now;
    for (const stage of this.stages) {
      stage.shown = stage.history.eventAt(now + stage.offset);
      if (!view.isSelected) stage.event = stage.shown;
    }
    clearTimeout(this.resting);
    this.resting = setTimeout(() => this.changed("moment"), REST_MS);
  }

  #bringIntoView() {
    const { view } = this;
    const margin = (view.to - view.from) * 0.05;
    if (view.now < view.from + margin || view.now > view.to - margin) this.center(view.now);
  }

  /** What is known of the causes of whatever is selected. */
  #refreshCauses() {
    const { view, stage } = this;
    for (const one of this.stages) {
      one.cone = null;
      if (one !== stage) one.story = null;
    }
    if (view.cone && view.isSelected && stage.event >= 0) stage.cone = coneOf(stage.run, stage.event);
    const { history, event } = stage;
    const answer = view.operation ? answerOf(history, view.operation) : -1;
    if (answer >= 0) stage.story = storyOfAnswer(history, answer);
    else if (view.operation || !view.isSelected || event < 0) stage.story = null;
    // Who goes through a story step by step still sees all of it.
    else if (!stage.story?.includes(event)) stage.story = storyOf(history, event);
  }

  show(from, to) {
    const whole = Math.max(this.end - this.begin, isLive() ? LIVE_SPAN : 0);
    const least = this.stage.run.clock === "logical" ? 4 : 2000;
    const span = clamp(to - from, Math.min(least, whole), whole * 1.1);
    const middle = (from + to) / 2;
    // Before the run there is nothing; after it there is how it ended.
    const earliest = this.begin - span * MARGIN;
    const begin = clamp(middle - span / 2, earliest, Math.max(this.end - span * 0.75, earliest));
    this.view.from = begin;
    this.view.to = begin + span;
    this.#carry();
    this.changed("view");
  }

  center(time) {
    const span = this.view.to - this.view.from;
    this.show(time - span / 2, time + span / 2);
  }

  zoom(factor, around = this.view.now) {
    const { from, to } = this.view;
    const fixed = around < from || around > to ? (from + to) / 2 : around;
    this.show(fixed - (fixed - from) * factor, fixed + (to - fixed) * factor);
    this.liveSpan = this.view.to - this.view.from;
  }

  pan(share) {
    const span = this.view.to - this.view.from;
    this.show(this.view.from + span * share, this.view.to + span * share);
  }

  // Actions, by the names that `keys` knows.

  help() {
    const dialog = byId("help");
    if (dialog.open) dialog.close();
    else {
      dialog.showModal();
      // The browser goes to the button at its end.
      dialog.scrollTop = 0;
    }
  }

  nextViolation() {
    const all = this.#violations();
    if (all.length === 0) return;
    this.violationAt = this.violationAt === undefined ? 0 : (this.violationAt + 1) % all.length;
    const { violation, number, stage } = all[this.violationAt];
    this.active = number;
    this.view.tab = "event";
    this.#banner(all[this.violationAt]);
    const involved = stage.history.involvedIn(violation);
    const reach = Math.min((this.end - this.begin) / 2, reachBefore(stage, violation.at));
    const around = Math.max(reach, ...involved.map(({ from }) => (violation.at - from) * 1.3));
    this.show(violation.at - stage.offset - around, violation.at - stage.offset + around / 3);
    if (violation.event === null) this.goTime(violation.at - stage.offset);
    else this.go(violation.event);
    if (involved.length > 0) this.chooseOperation(involved.at(-1));
    showLanes(stage, involved.map(({ client }) => client));
    this.changed("chrome");
  }

  /** The verdict leads to what happened, and to what was broken. */
  verdict() {
    this.nextViolation();
    this.#tab("moments");
  }

  focusSearch() {
    byId("search").focus();
    byId("search").select();
  }

  search(query) {
    this.view.query = query;
    for (const stage of this.stages) stage.found = find(stage.history, query);
    this.changed("view", "panel", "chrome", "moment");
  }

  #match(forward) {
    const { found, event } = this.stage;
    if (!found || found.events.length === 0) return;
    this.go(step(found, event, forward));
    this.#tab("event");
  }

  nextMatch() { this.#match(true); }
  previousMatch() { this.#match(false); }

  toggleOnly() {
    this.view.only = !this.view.only;
    byId("only").checked = this.view.only;
    this.changed("view");
  }

  toggleCone() {
    this.view.cone = !this.view.cone;
    if (this.view.cone && !this.view.isSelected) this.go(this.stage.event);
    this.#refreshCauses();
    this.changed("view", "panel", "chrome");
  }

  nextEvent() { this.go(Math.min(this.stage.event + 1, this.stage.run.count - 1)); }
  previousEvent() { this.go(Math.max(this.stage.event - 1, 0)); }
  firstEvent() { this.go(0); }
  lastEvent() { this.go(this.stage.run.count - 1); }
  nextHere() { this.#here(1); }
  previousHere() { this.#here(-1); }

  #here(by) {
    const { run, history, event } = this.stage;
    if (event < 0) return;
    const events = history.eventsOf[run.node[event]];
    const place = lowerBound(events, event) + by;
    if (place >= 0 && place < events.length) this.go(events[place]);
  }

  nextMoment() { this.#moments(true); }
  previousMoment() { this.#moments(false); }

  #moments(isForward) {
    const { history, offset } = this.stage;
    const shown = history.moments.filter(({ group }) => !this.view.hiddenMoments.has(group));
    const moment = neighbour(shown, this.view.now + offset, this.moment, isForward);
    if (moment) this.goMoment(moment);
  }

  goMoment(moment) {
    const { event, at, operation } = moment;
    this.moment = moment;
    if (event >= 0) this.go(event);
    else this.goTime(at - this.stage.offset);
    if (operation) this.chooseOperation(operation, false);
  }

  /** Shows or hides a group of moments, in the list and for whoever goes from one to the next. */
  toggleMoments(group) {
    const { hiddenMoments } = this.view;
    if (!hiddenMoments.delete(group)) hiddenMoments.add(group);
    this.changed("panel");
  }

  toggleMessages() {
    this.view.messages = !this.view.messages;
    this.changed("view", "chrome");
  }

  follow() {
    const { run, history, event } = this.stage;
    if (event < 0) return;
    if (history.arrival[event] >= 0) this.go(history.arrival[event]);
    else if (run.cause[event] >= 0) this.go(run.cause[event]);
  }

  zoomIn() { this.zoom(0.6); }
  zoomOut() { this.zoom(1 / 0.6); }
  panLeft() { this.pan(-0.2); }
  panRight() { this.pan(0.2); }

  /** The selected event and what led to it, but for a long wait at the beginning. */
  frame() {
    const { run, story } = this.stage;
    const { now } = this.view;
    let reach = 0;
    for (const event of (story ?? []).toReversed()) {
      const before = now - run.at[event];
      if (reach > 0 && before > reach * LONG_WAIT) break;
      reach = Math.max(reach, before);
    }
    reach ||= run.clock === "logical" ? 20 : 2e7;
    this.show(now - reach * 1.2, now + reach * 0.6);
  }

  whole() {
    this.show(this.begin, this.end + (this.end - this.begin) * 0.02);
  }

  play() {
    if (this.playing) {
      cancelAnimationFrame(this.playing);
      this.playing = null;
    } else {
      if (this.view.now >= this.end) this.goTime(this.view.from);
      let before = performance.now();
      const advance = (now) => {
        const span = this.view.to - this.view.from;
        const by = ((now - before) / 1000) * span * PLAY_SHARE_PER_SECOND * this.view.speed;
        before = now;
        this.playing = requestAnimationFrame(advance);
        this.goTime(this.view.now + by);
        if (this.view.now >= this.end) this.play();
      };
      this.playing = requestAnimationFrame(advance);
    }
    byId("play").textContent = this.playing ? "❚❚" : "▶";
  }

  faster() { this.view.speed = Math.min(this.view.speed * 2, 64); }
  slower() { this.view.speed = Math.max(this.view.speed / 2, 1 / 64); }

  #tab(name) {
    this.view.tab = name;
    this.changed("panel", "chrome");
  }

  tabMoments() { this.#tab("moments"); }
  tabEvent() { this.#tab("event"); }
  tabKey() { this.#tab("key"); }
  tabFilter() { this.#tab("filter"); }
  tabLive() { if (this.live) this.#tab("live"); }

  liveRun() { this.live?.runOrPause(); }
  liveStep() { this.live?.step(); }
  liveSkip() { this.live?.skip(); }
  liveSave() { this.live?.save(); }

  chooseKey(key) {
    this.view.key = key;
    this.view.tab = "key";
    this.changed("view", "panel", "moment", "chrome");
  }

  chooseOperation(operation, isPanel = true) {
    this.view.operation = operation;
    this.#refreshCauses();
    if (isPanel) this.view.tab = "event";
    this.changed("view", "panel", "chrome");
  }

  toggleNode(name) {
    const { hidden } = this.view;
    if (!hidden.delete(name)) hidden.add(name);
    this.resize();
    this.changed("view");
  }

  toggleLogs() {
    this.view.logs = !this.view.logs;
    this.changed("chrome", "moment");
  }

  logsBack() {
    this.view.logsBack += LOG_ROWS / 2;
    this.changed("moment");
  }

  logsForth() {
    this.view.logsBack = Math.max(this.view.logsBack - LOG_ROWS / 2, 0);
    this.changed("moment");
  }

  toggleTable() {
    this.view.table = !this.view.table;
    this.changed("chrome", "moment", "view");
  }

  otherRun() {
    if (this.stages.length < 2) return;
    this.active = 1 - this.active;
    this.view.operation = null;
    this.changed("view", "moment", "panel", "chrome");
  }

  partingEvent() {
    if (this.partingAt == null) return;
    const { run } = this.stage;
    const event = Math.min(this.partingAt, run.count - 1);
    this.go(event);
    const reach = run.clock === "logical" ? 30 : 1e8;
    this.show(this.view.now - reach, this.view.now + reach);
  }

  theme() {
    this.setTheme(this.themeName === "dark" ? "light" : "dark");
  }

  async copyLink() {
    this.writeLink();
    const address = location.href;
    try {
      await navigator.clipboard.writeText(address);
      this.#say("The address is copied.");
    } catch {
      prompt("The address of this view:", address);
    }
  }

  /** Says something to everybody for a moment, or, if it is quiet, to screen readers alone. */
  #say(text, how = "") {
    const live = byId("live");
    live.textContent = text;
    live.className = how;
    clearTimeout(this.saying);
    this.saying = setTimeout(() => { live.className = "quiet"; }, SAY_MS);
  }

  escape() {
    if (byId("help").open) {
      byId("help").close();
      return;
    }
    if (document.activeElement === byId("search")) {
      byId("search").blur();
      return;
    }
    this.view.isSelected = false;
    this.view.operation = null;
    this.#refreshCauses();
    this.changed("view", "panel");
  }

  openOther() {
    byId("file").click();
  }

  /** Compares with the run in another page. */
  async compareWith(file) {
    try {
      const page = new DOMParser().parseFromString(await file.text(), "text/html");
      const data = page.querySelector("script[type='application/x-kvraft-run']");
      if (!data) throw new Error("that file has no run in it");
      this.#showRuns([this.stages[0].run, await decodeRun(data)]);
      this.closeNotice();
    } catch (error) {
      showNotice(`Cannot compare with ${file.name}: ${error.message}. Choose a page that --html has written.`);
    }
  }

  closeOther() { this.#showRuns([this.stages[0].run]); }
  closeNotice() { showNotice(null); }

  #showRuns(runs) {
    this.setRuns(runs);
    this.search(this.view.query);
    this.changed("view", "moment", "panel", "chrome");
  }

  #connect() {
    listen(this);
    byId("keys").replaceChildren(helpList());
    for (const button of document.querySelectorAll("[data-action]")) {
      button.addEventListener("click", () => this[button.dataset.action]());
    }
    for (const button of document.querySelectorAll("[data-live]")) {
      // A double click must not crash two leaders.
      const isRepeatable = /^(step|skip|runOrPause)$/.test(button.dataset.live);
      button.addEventListener("click", ({ detail }) => (isRepeatable || detail <= 1) && this.live[button.dataset.live]());
    }
    byId("verdict").addEventListener("click", () => this.verdict());
    byId("search-form").addEventListener("submit", (event) => {
      event.preventDefault();
      this.search(byId("search").value);
      this.nextMatch();
    });
    byId("search").addEventListener("input", () => {
      clearTimeout(this.typing);
      this.typing = setTimeout(() => this.search(byId("search").value), 150);
    });
    byId("only").addEventListener("change", () => this.toggleOnly());
    byId("scrub").addEventListener("input", (event) => {
      this.goTime(this.begin + (Number(event.target.value) / 10000) * (this.end - this.begin));
    });
    byId("file").addEventListener("change", async ({ target }) => {
      if (target.files.length > 0) await this.compareWith(target.files[0]);
      // Otherwise the same file could not be chosen again.
      target.value = "";
    });
    document.addEventListener("dragover", (event) => event.preventDefault());
    document.addEventListener("drop", (event) => {
      event.preventDefault();
      const [file] = event.dataTransfer.files;
      if (file) this.compareWith(file);
    });
    byId("legend-host").open = innerHeight >= 900;
    // Resizing clears a canvas, so it must be painted in the same frame.
    new ResizeObserver(() => {
      this.resize();
      this.#paint();
    }).observe(byId("diagrams"));
  }
}

/** Shows an error until it is closed; null hides it. */
function showNotice(text) {
  byId("notice").hidden = text === null;
  byId("notice").firstElementChild.textContent = text;
}

/** The run in a page's data element. Browsers report damage as a failed fetch or bad base64. */
const decodeRun = (element) => decodeText(element.textContent).catch((cause) => {
  throw new Error("the recorded run is damaged, or of another version", { cause });
});

/** Scrolls the diagram down until the lanes of these nodes are visible. */
function showLanes({ painter, scroll }, nodes) {
  const lanes = nodes.map((node) => painter.layout?.byNode.get(node)).filter(Boolean);
  if (lanes.length === 0) return;
  scroll.scrollTop = Math.max(...lanes.map(({ top, height }) => top + height)) + 4 - scroll.clientHeight;
}

/** Scrolls a panel so far that one of its rows is seen. */
function keepInSight(panel, row) {
  if (!row) return;
  const [outer, inner] = [panel.getBoundingClientRect(), row.getBoundingClientRect()];
  if (inner.top < outer.top || inner.bottom > outer.bottom) {
    panel.scrollTop += inner.top - outer.top - outer.height / 3;
  }
}

async function start() {
  const began = performance.now();
  const data = [...document.querySelectorAll("script[type='application/x-kvraft-run']")];
  const runs = await Promise.all(data.map(decodeRun)).catch((error) => {
    showNotice(`This page cannot be shown: ${error.message}. Write the page again.`);
    throw error;
  });
  for (const element of data) element.textContent = "";
  const app = new App(runs.slice(0, 2));
  await new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)));
  app.opened = performance.now() - began;
  if (isLive()) {
    app.live = new Live(app);
    app.tabLive();
    await app.live.opened;
  }
  return app;
}

/** For whoever drives the page: resolves when the first frame is painted. */
globalThis.viewer = start();
