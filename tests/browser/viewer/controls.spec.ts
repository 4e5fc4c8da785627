// Checks the keyboard, the mouse, search and navigation.

import { expect } from "@playwright/test";
import { cone, run } from "./model";
import { test, variant } from "./page";

const CHECK = "one-leader-per-term";
const KEY = run.operations.flatMap((operation) => operation.keys)[0];

/** A message arrival in the middle of the run, at which the tests insert a violation. */
const VIOLATION = run.events.findIndex(
  ({ cause, fate }, event) => event >= run.events.length / 2 && cause !== null && fate === null,
);

let file: string;

test.beforeEach(async ({ viewer }) => {
  const { at, node } = run.events[VIOLATION];
  const violation = {
    at,
    event: VIOLATION,
    nodes: [node],
    check: CHECK,
    text: "inserted by a test",
  };
  file = variant("violation.html", (header) => header.violations.push(violation));
  await viewer.open(file);
});

test("a key and the verdict both jump to the first violation", async ({ viewer, page }) => {
  for (const jump of [() => viewer.press("v"), () => page.click("#verdict")]) {
    await viewer.press("Home");
    await jump();
    await viewer.expect(() => app.stage.event).toBe(VIOLATION);
    await viewer
      .expect(() => app.view.from < app.view.now && app.view.now < app.view.to)
      .toBe(true);
    await viewer.expectInPanel("two leaders in one term");
  }
});

test("the causal cone matches vector clocks", async ({ viewer }) => {
  await viewer.press("v", "c");
  await viewer
    .expect(() => ({ before: [...app.stage.cone.before], after: [...app.stage.cone.after] }))
    .toEqual(cone(VIOLATION));
});

test("search finds, steps through and filters events", async ({ viewer, page }) => {
  await viewer.press("5", "/");
  await page.keyboard.type("kind:Append node:s2 -fate:lost\n");
  const { length } = run.events.filter(
    ({ kind, node, fate }) =>
      kind.startsWith("Append") && run.nodes[node].name === "server2" && fate !== "lost",
  );
  expect(length).toBeGreaterThan(0);
  await viewer
    .expect(() => [app.stage.found?.events.length, app.view.tab])
    .toEqual([length, "event"]);
  await viewer.press("Escape");
  const before = await viewer.run(() => app.stage.event);
  await viewer.press("n");
  await viewer.expect(() => app.stage.event).not.toBe(before);
  await viewer.expect(() => app.stage.found.mask[app.stage.event]).toBe(1);
  await viewer.press("N", "o");
  await viewer.expect(() => app.view.only).toBe(true);
  for (const query of ["term:1", `key:${KEY}`, "is:rare", '"no more faults"']) {
    await viewer.run((query) => app.search(query), query);
    expect(await viewer.run(() => app.stage.found.events.length), query).toBeGreaterThan(0);
  }
});

test("the mouse selects, zooms and pans", async ({ viewer, page }) => {
  const event = run.events.findIndex(({ kind }) => kind === "BecameLeader");
  await viewer.run((event) => {
    app.go(event);
    app.frame();
    app.escape();
  }, event);
  const [x, y] = await viewer.run((event) => {
    const { painter, canvas, run, scroll } = app.stage;
    const [box, lane] = [
      canvas.getBoundingClientRect(),
      painter.layout.byNode.get(run.node[event]),
    ];
    return [box.left + painter.x(run.at[event]), box.top + lane.middle - scroll.scrollTop];
  }, event);
  await page.mouse.click(x, y);
  await viewer.expect(() => [app.stage.event, app.view.isSelected]).toEqual([event, true]);
  await viewer.expectInPanel("BecameLeader", "before");

  const [span, from] = [() => app.view.to - app.view.from, () => app.view.from];
  const spanBefore = await viewer.run(span);
  await page.mouse.wheel(0, -300);
  await viewer.expect(span).toBeLessThan(spanBefore * 0.8);
  const beforeDrag = await viewer.run(from);
  await page.mouse.down();
  await page.mouse.move(x - 200, y);
  await page.mouse.up();
  await viewer.expect(from).toBeGreaterThan(beforeDrag);
  const afterDrag = await viewer.run(from);
  await page.click(".minimap");
  await viewer.expect(from).not.toBe(afterDrag);
});

test("the slider seeks, and the play button toggles", async ({ viewer, page }) => {
  const progress = () => (app.view.now - app.begin) / (app.end - app.begin);
  await viewer.run(() => app.whole());
  await page.fill("#scrub", "5000");
  await viewer.expect(progress).toBeCloseTo(0.5);
  await page.click("#play");
  await viewer.expect(progress).toBeGreaterThan(0.501);
  // On a busy machine, playback can reach the end between two clicks. Within one task it cannot.
  const playing = await viewer.run(() => {
    const button = document.getElementById("play");
    if (!app.playing) button?.click();
    const before = app.playing !== null;
    button?.click();
    return [before, app.playing !== null];
  });
  expect(playing).toEqual([true, false]);
});

test("a key's operations are listed in linearization order", async ({ viewer, page }) => {
  await viewer.press("2");
  await viewer.run((key) => app.chooseKey(key), KEY);
  const operations = run.operations.filter(({ keys }) => keys.includes(KEY));
  const effective = operations.filter(({ point }) => point);
  effective.sort((a, b) => a.point.at - b.point.at || a.order - b.order);
  await expect(page.locator("table.key tbody tr > :nth-child(2)")).toHaveText(
    [...effective, ...operations.filter(({ point }) => !point)].map(({ text }) => text),
  );
});

test("every shortcut runs its action without errors", async ({ viewer, page }) => {
  const shortcuts: string[][] = await viewer.run(async () => (await import("viewer/keys.js")).KEYS);
  for (const [key, action] of shortcuts) {
    expect(await page.evaluate((action) => typeof app[action], action), key).toBe("function");
    // Clipboard access would open a permission prompt.
    if (action !== "copyLink") await page.dispatchEvent("body", "keydown", { key });
    if (action === "help") await viewer.run(() => app.help());
  }
});

test("the help lists shortcuts, and Escape closes it", async ({ viewer, page }) => {
  await viewer.press("?");
  await expect(page.locator("#help")).toBeVisible();
  await expect(page.locator("#keys")).toContainText("jump to the first violation");
  await viewer.press("Escape");
  await expect(page.locator("#help")).toBeHidden();
});

test("shortcuts work after a click on a control", async ({ viewer, page }) => {
  for (const control of ["#messages", "#scrub", "#table", "#table"]) {
    await page.click(control);
    await viewer.press("End", "Home");
    await viewer
      .expect(() => {
        const { from, to } = app.view;
        return [app.stage.event, from >= app.begin - (to - from) / 20];
      })
      .toEqual([0, true]);
  }
});

test("the URL fragment restores the view", async ({ viewer, page }) => {
  await viewer.run(() => {
    app.go(900);
    app.show(1e9, 2e9);
    app.search("term:1");
  });
  await viewer.press("c", "2");
  await expect(page).toHaveURL(/#(?=.*event=900)(?=.*tab=key)/);
  const view = () => {
    const { from, to, now, query, cone, tab } = app.view;
    return { from, to, now, query, cone, tab, event: app.stage.event };
  };
  const before = await viewer.run(view);
  await viewer.open(file, new URL(page.url()).hash);
  expect(await viewer.run(view)).toEqual(before);
});

test("the table shows the selected event, and the theme toggles", async ({ viewer, page }) => {
  await viewer.press("v", "t");
  await expect(page.locator("table.events tr.selected")).toContainText(CHECK);
  await expect(page.locator("table.events th[scope=col]")).toHaveCount(6);
  await viewer
    .expect(() => {
      const [pages, row, host] = [".pages", "tr.selected", "#table-host"].map((selector) =>
        document.querySelector(selector)!.getBoundingClientRect(),
      );
      // Scroll offsets are whole pixels, but row heights are not.
      return row.top > pages.bottom - 1 && row.bottom < host.bottom + 1;
    })
    .toBe(true);
  const paper = await viewer.run(() => app.colors.paper);
  await viewer.press("t", "k");
  await viewer.expect(() => app.colors.paper).not.toBe(paper);
});

test("server states follow the view while the selection stays", async ({ viewer, page }) => {
  await viewer.run(() => {
    app.go(100);
    app.show(app.end * 0.8, app.end * 0.9);
  });
  await expect(page.locator("#moment")).toContainText(" s ");
  await viewer
    .expect(() => {
      const { event, shown, run } = app.stage;
      return [event, app.view.from <= run.at[shown + 1] && run.at[shown] <= app.view.to];
    })
    .toEqual([100, true]);
});

test("the logs can be hidden and shown again", async ({ page }) => {
  for (const visible of [false, true]) {
    await page.click("#logs-toggle");
    await expect(page.locator("table.logs")).toBeVisible({ visible });
  }
});
