// Checks the first view of each kind of page: clean and failed runs, comparisons, real servers.

import { spawnSync } from "node:child_process";
import { readFileSync, writeFileSync } from "node:fs";
import { resolve } from "node:path";
import { expect } from "@playwright/test";
import { KVRAFT, kvraft, scratch } from "../fixtures";
import { RECORDED, run } from "./model";
import { test, variant } from "./page";

test("a clean run opens at an election, and buttons step through moments", async ({
  viewer,
  page,
}) => {
  await viewer.open(RECORDED);
  expect(await viewer.run(() => app.view.tab)).toBe("moments");
  expect(await viewer.run(() => app.stage.painter.arrows.count)).toBeLessThan(100);
  const [from, to] = await viewer.run(() => [app.view.from, app.view.to]);
  expect(run.events.some(({ at, kind }) => kind === "BecameLeader" && from < at && at < to)).toBe(
    true,
  );

  const current = page.locator(".moment[aria-current]");
  await viewer.press("1");
  await page.click("#verdict");
  const first = (await current.textContent())!;
  await page.click("[data-action=nextMoment]");
  await expect(current).not.toHaveText(first);
  await page.click("[data-action=previousMoment]");
  await expect(current).toHaveText(first);
});

test("a failed run opens at the operation that shows the violation", async ({ viewer, page }) => {
  const { client, text, to } = run.operations.find((it) => it.outcome !== "ok" && it.to);
  const violation = {
    at: to,
    event: null,
    nodes: [client],
    check: "convergence",
    text: "timed out",
  };
  await viewer.open(variant("failed.html", (header) => (header.violations = [violation])));
  await viewer
    .expect(() => {
      const { operation, from, to } = app.view;
      return [operation.text, from < operation.from && operation.to < to];
    })
    .toEqual([text, true]);
  await expect(page.locator("#panel")).toHaveText(/^no convergence.*What it tried/s);
});

test("a stale read is named, explained and in view, as in the terminal", async ({
  viewer,
  page,
}) => {
  const words = ["sim", "--example", "stale-read", "--html", scratch("stale.html")];
  const { status, stdout } = spawnSync(KVRAFT, words, { encoding: "utf8" });
  expect(status).toBe(100);
  const [, summary] = /summary: +(.*)/.exec(stdout)!;
  const [, clients] = /(\d+) clients/.exec(stdout)!;
  for (const width of [1280, 390]) {
    await page.setViewportSize({ width, height: 700 });
    await viewer.open(scratch("stale.html"));
    await expect(page.locator("#verdict")).toHaveText("⚠ not linearizable");
    await expect(page.locator("#failure .sentence")).toHaveText(`Not linearizable: ${summary}`);
    await expect(page.locator("#explanation")).toHaveText(stdout.split("\n\n")[0]);
    await expect(page.locator("#about")).toContainText(` ${clients} clients, `);
    await expect(page.locator("[data-action=nextEvent]")).toBeVisible();
    await viewer
      .expect(() => {
        const { run, painter } = app.stage;
        const involved = run.operations.filter(({ text, client }) =>
          /^(client2 put|client1 get) color/.test(`${run.nodes[client].name} ${text}`),
        );
        return involved.map(({ client, from }) => {
          const y = painter.layout.byNode.get(client).middle - painter.top;
          // The left side of the operation's frame.
          return countPixels([painter.x(from) - 7, y - 4, 4, 8], app.colors.violation, 60) > 0;
        });
      })
      .toEqual([true, true]);
  }
  await page.click("#failure >> text=client2 put color = green");
  await viewer.expectInPanel("put color = green", "took effect");

  // The address keeps the operation, although the page opens at another one by itself.
  await viewer.run(() => app.writeLink());
  await viewer.open(scratch("stale.html"), new URL(page.url()).hash);
  await expect(page.locator("#panel > h2")).toHaveText("put color = green");
  await page.fill("#search", "drift");
  await page.press("#search", "Enter");
  await viewer.expectInPanel("set the clock of server1 to 5 % of its normal speed");
  await page.fill("#search", "");
  await page.click("#table");
  const [, count] = /([\d\u202f]+) recorded events/.exec((await page.textContent("#about"))!)!;
  await expect(page.locator(".pages")).toContainText(`of ${count} events`);
});

test("the Key tab of a replayed recording lists the log entries of a key", async ({
  viewer,
  page,
}) => {
  await viewer.open(resolve(RECORDED, "../replayed.html"));
  await page.click("#tab-key");
  await page.click("#panel button >> text=key3");
  await expect(page.locator("table.key tbody td:nth-child(2)")).toHaveText([/^Put\(key3,.*\)$/]);
});

test("a short run is summarized with its operations", async ({ viewer }) => {
  writeFileSync(
    scratch("split.plan"),
    `set servers 5
client 1 home 3
client 1 after 1.000s put color blue
client 1 after 1.000s get color
at 1.100s partition split 1,2
at 3.000s heal
`,
  );
  kvraft("sim --plan", scratch("split.plan"), "--html", scratch("split.html"));
  await viewer.open(scratch("split.html"));
  await viewer.expectInPanel(
    "client1 put color = blue: done",
    "server1, server2 are cut off from s3 s4 s5, for 1.9 s",
    "client1 get color: color=blue",
  );
});

test("the README's partition opens in view, and stays painted in a resize", async ({
  viewer,
  page,
}) => {
  kvraft("sim --plan ../../testdata/scenarios/partition.plan --html", scratch("partition.html"));
  await page.setViewportSize({ width: 1280, height: 720 });
  await viewer.open(scratch("partition.html"));
  await viewer.expect(() => app.view.from < 1.35e9 && app.view.to > 5e9).toBe(true);
  await expect(page.locator("#cluster .cut")).toHaveCount(6);
  const blackCount = await viewer.run(
    () =>
      new Promise((done) => {
        const diagrams = document.querySelector<HTMLElement>("#diagrams")!;
        diagrams.style.marginRight = "5px";
        // This observer runs after the viewer's, just before the frame is shown.
        new ResizeObserver(() => done(countPixels([0, 0, 5, 5], "black", 10))).observe(diagrams);
      }),
  );
  expect(blackCount).toBe(0);
});

test("the picture shows the direction of cut links", async ({ viewer, page }) => {
  const plan =
    "set first-phase 1s\nat 0.1s block s1 s2\nat 0.1s block s2 s3\nat 0.3s heal\nat 0.3s disconnect 1";
  writeFileSync(scratch("cut.plan"), plan);
  kvraft("sim --plan", scratch("cut.plan"), "--html", scratch("cut.html"));
  await viewer.open(scratch("cut.html"), "#now=2e8");
  const cuts = page.locator("#cluster .cut");
  await expect(cuts).toHaveText(["server1 cannot reach server2", "server2 cannot reach server3"]);
  await viewer.run(() => app.goTime(4e8));
  await expect(cuts).toHaveText([/^server1 .*, server2 /, /^server1 .*, server3 /]);
});

for (const width of [1440, 800, 390]) {
  test(`the diagram comes first in a window of ${width} pixels`, async ({ viewer, page }) => {
    await viewer.open(RECORDED);
    await page.setViewportSize({ width, height: 900 });
    await viewer
      .expect(() => {
        const [diagram, panel] = ["#diagrams", "#panel"].map((selector) =>
          document.querySelector(selector)!.getBoundingClientRect(),
        );
        return {
          isFirst: diagram.top < innerHeight / 3 && diagram.width > innerWidth / 2,
          isUncovered: panel.left >= diagram.right - 1 || panel.top >= diagram.bottom - 1,
          fits: document.documentElement.scrollWidth <= innerWidth,
        };
      })
      .toEqual({ isFirst: true, isUncovered: true, fits: true });
  });
}

test("the example shows two leaders in one term", async ({ viewer, page }) => {
  kvraft("sim --example --html", scratch("example.html"));
  await viewer.open(scratch("example.html"));
  const terms = await viewer.run(() => {
    const { run, history, shown } = app.stage;
    return run.nodes
      .flatMap(({ kind }, node) => (kind === "server" ? [history.state(node, shown)] : []))
      .filter(({ role, power }) => role === "leader" && power === "up")
      .map(({ term }) => term);
  });
  expect(terms).toEqual([terms[0], terms[0]]);
  await viewer.expectInPanel(
    "at most one server leads",
    "2 of 4 votes: server1, server2. A majority is 3",
    "server2 crashes",
    "partition split 1,2",
  );
  // The row at which the logs diverge is scrolled into view.
  await viewer
    .expect(() => {
      const logs = document.querySelector("#logs")!.getBoundingClientRect();
      const row = [...document.querySelectorAll("tr.uneven")].at(-1)!.getBoundingClientRect();
      return logs.top <= row.top && row.bottom <= logs.bottom;
    })
    .toBe(true);

  // The close-up shows the election without the timeout before it.
  await page.click("[data-action=frame]");
  const share = await viewer.run(() => {
    const { story, run, history } = app.stage;
    const start = story.find((event: number) => history.kind(event) === "BecamePreCandidate");
    return (app.view.now - run.at[start]) / (app.view.to - app.view.from);
  });
  expect(share).toBeGreaterThan(0.5);
  expect(share).toBeLessThan(1);

  // Among simultaneous moments, the chosen one is marked and stepping selects the next.
  expect(
    await viewer.run(() => {
      const { moments } = app.stage.history;
      const first = moments.findIndex(({ at }, index) => at === moments[index + 1]?.at);
      app.tabMoments();
      app.goMoment(moments[first]);
      app.render();
      const marked = document.querySelector(".moment[aria-current]")!.textContent;
      app.nextMoment();
      return [marked.includes(moments[first].what), app.moment === moments[first + 1]];
    }),
  ).toEqual([true, true]);
});

/** The first event that differs after `diverge`. */
const DIVERGENCE = run.events.findIndex(({ kind }) => kind === "BecameLeader");

function diverge(header: Untyped) {
  header.title = "the other run";
  for (const shape of header.shapes) if (shape.kind === "BecameLeader") shape.kind = "Different";
}

test("two runs are aligned at the first event that differs", async ({ viewer }) => {
  await viewer.open(variant("both.html", () => {}, diverge));
  await viewer.expect(() => [app.stages.length, app.partingAt]).toEqual([2, DIVERGENCE]);
  await viewer.press("End", "x", "p");
  await viewer.expect(() => [app.active, app.stage.event]).toEqual([1, DIVERGENCE]);
});

test("a second run is loaded from a file, rejected if damaged, and closed", async ({
  viewer,
  page,
}) => {
  await viewer.open(RECORDED);
  await page.setInputFiles("#file", variant("other.html", diverge));
  await viewer
    .expect(() => [app.partingAt, ...app.stages.map(({ run }) => run.title)])
    .toEqual([DIVERGENCE, run.title, "the other run"]);
  writeFileSync(scratch("empty.html"), "<p>no run</p>");
  await page.setInputFiles("#file", scratch("empty.html"));
  await expect(page.locator("#notice")).toContainText("no run in it");
  const damaged = readFileSync(RECORDED, "utf8").replace(/(x-kvraft-run">.{99}).{8}/, "$1AAAAAAAA");
  writeFileSync(scratch("damaged.html"), damaged);
  await page.setInputFiles("#file", scratch("damaged.html"));
  await expect(page.locator("#notice")).toContainText("damaged.html: the recorded run is damaged");
  await page.getByText("Close comparison").click();
  await expect(page.locator(".stage")).toHaveCount(1);
  await expect(page.locator("#title")).toHaveText(run.title);
});

test("wall-clock times are labelled, and a coordinator is above the servers", async ({
  viewer,
  page,
}) => {
  await viewer.open(
    variant("real.html", (header) => {
      header.clock = "wall";
      header.nodes[run.nodes.findLastIndex(({ kind }) => kind === "client")].kind = "coordinator";
    }),
  );
  await expect(page.locator("#about")).toContainText("real time");
  await viewer
    .expect(() => app.stage.painter.layout.lanes.map((lane: Untyped) => lane.kind).join())
    .toContain("coordinator,server");
  await viewer.press("v", "0");
});

test("a trace of real servers shows messages, leaders and operations", async ({ viewer }) => {
  const trace = resolve(RECORDED, "../trace_output.log");
  kvraft("trace convert --to html", trace, "-o", scratch("servers.html"));
  await viewer.open(scratch("servers.html"));
  const shown = await viewer.run(async () => {
    const { ROLE } = await import("viewer/decode.js");
    const { run, history, painter } = app.stage;
    const servers = run.nodes.flatMap(({ kind }, node) => (kind === "server" ? [node] : []));
    const drawn: string[] = [];
    painter.arrows.from(0, (...arrow: number[]) => drawn.push(history.kind(arrow[4])));
    app.chooseOperation(run.operations[0]);
    return {
      servers: servers.length,
      hasLeader: servers.some((node) => history.servers[node].spans.role.includes(ROLE.LEADER)),
      hasArrivals: history.arrivals.some(({ events }) => events.length > 0),
      // A message is labelled by its content, not by the token that carries it.
      labels: { append: drawn.includes("Append"), token: drawn.join().includes("Token") },
      // Servers do not record votes.
      vote: history.state(servers[0], run.count - 1).vote,
    };
  });
  const labels = { append: true, token: false };
  expect(shown).toEqual({
    servers: 3,
    hasLeader: true,
    hasArrivals: true,
    labels,
    vote: "unknown",
  });
  await viewer.expectInPanel("put fruit = apple", "entries", "answers client1: done");
  await viewer.run(() => app.search("key3"));
  await viewer.expect(() => app.stage.found.events.length).toBeGreaterThan(0);
});
