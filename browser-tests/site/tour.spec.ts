// Walks through every lesson. A lesson throws when its run does not show what its text says.

import { execFileSync } from "node:child_process";
import { type Page, expect } from "@playwright/test";
import { LESSONS } from "../../site/public/lessons.js";
import { KVRAFT, scratch } from "../fixtures";
import { SCREENS, test } from "./server";

async function expectLinksToResolve(page: Page) {
  for (const link of await page.locator("#references a, nav a:visible").all()) {
    const url = new URL((await link.getAttribute("href"))!, page.url());
    const response = await fetch(url);
    expect(response.status, url.href).toBe(200);
    const isAnchor = /^#[^=]+$/.test(url.hash);
    if (isAnchor) expect(await response.text(), url.href).toContain(` id="${url.hash.slice(1)}"`);
  }
}

for (const [place, { name, title }] of LESSONS.entries()) {
  for (const [screen, size] of Object.entries(SCREENS)) {
    const tag = screen === "phone" && place > 0 ? ["@full-site"] : [];
    test(`lesson ${name} on a ${screen}`, { tag }, async ({ site, viewer, page }) => {
      await page.setViewportSize(size);
      await viewer.open(`${site}tour.html?lesson=${name}`);
      expect(await page.locator("#lesson h1, #fatal").textContent()).toContain(title);
      const progress = page.locator("#lesson output");
      const count = Number((await progress.textContent())!.split(" ").at(-1));
      expect(count).toBeGreaterThan(2);
      for (let step = 1; step <= count; step++) {
        if (step > 1) await page.getByRole("button", { name: "Next", exact: true }).click();
        await expect(progress).toHaveText(`Step ${step} of ${count}`);
        await expect(page.locator("#step")).toBeInViewport({ ratio: 0.99 });
        const text = await page.locator("#step").innerText();
        expect(text.match(/\.( |$)/g), text).toHaveLength(2);
        expect(text).not.toMatch(/undefined|NaN/);
        const shown = await viewer.run(() => ({
          isAtEvent: app.view.isSelected && app.stage.shown === app.stage.event,
          fits: document.documentElement.scrollWidth <= innerWidth,
          hasWholeHeaders: [...document.querySelectorAll("table.logs thead th")].every(
            (it) => it.scrollWidth <= it.clientWidth,
          ),
        }));
        expect(shown).toEqual({ isAtEvent: true, fits: true, hasWholeHeaders: true });
        await expectLinksToResolve(page);
        await page.screenshot({ path: scratch(`${step}.png`), fullPage: true });
      }
      await expect(page.locator(".exercise")).toBeInViewport();
    });
  }
}

test("steps accept their own run, and reject that of another lesson", async ({ site, viewer }) => {
  await viewer.open(`${site}tour.html`);
  const supported = await viewer.run(async (site) => {
    const { RunEvent } = await import(`${site}events.js`);
    const lessons: typeof LESSONS = (await import(`${site}lessons.js`)).LESSONS;
    const parts = lessons.flatMap(({ runs }) => Object.entries(runs));
    for (const [run, steps] of parts) Array.from(steps(await RunEvent.load(run)));
    const election = await RunEvent.load("election");
    const results = await Promise.allSettled(parts.map(async ([, steps]) => [...steps(election)]));
    return parts.filter((_, index) => results[index].status === "fulfilled").map(([run]) => run);
  }, site);
  expect(supported).toEqual(["election"]);
});

test("the front page, the buttons and the address lead through the tour", async ({
  site,
  page,
}) => {
  await page.goto(`${site}tour.html?lesson=<b>bold</b>`);
  await expect(page.locator("#fatal")).toContainText('no lesson named "<b>bold</b>"');
  await page.getByText("Start again").click();
  await expect(page.locator("#lessons a")).toHaveText(LESSONS.map(({ title }) => title));
  await expectLinksToResolve(page);
  await page.screenshot({ path: scratch("front.png") });
  await page.goto(`${site}tour.html?step=99`);
  await page.getByText("Next lesson").click();
  await expect(page.locator("#lesson h1")).toContainText(LESSONS[1].title);
  await page.click("#lesson .primary");
  await page.reload();
  await expect(page.locator("#cluster .message title", { hasText: /^Append$/ })).toHaveCount(2);
  await page.getByRole("button", { name: "Back" }).click();
  await expect(page.locator("#lesson output")).toContainText("Step 1");
});

test("a saved plan reproduces the lesson's run", async ({ site, viewer, page }) => {
  await viewer.open(`${site}tour.html`);
  await page.getByText("Reproduce this run").click();
  const times = () => Array.from(app.stage.run.at);
  const shown = await viewer.run(times);
  const [plan] = await Promise.all([page.waitForEvent("download"), page.click("a[download]")]);
  await plan.saveAs(scratch(plan.suggestedFilename()));
  const command = await page.locator("#references pre").innerText();
  execFileSync(KVRAFT, command.split(" ").slice(1), { cwd: scratch(""), stdio: "pipe" });
  await viewer.open(scratch("run.html"));
  expect(await viewer.run(times)).toEqual(shown);
});

test("the last step opens a running simulator, and the browser returns", async ({ site, page }) => {
  await page.goto(`${site}tour.html?step=99`);
  await page.getByText("Open the simulator").click();
  await expect(page.locator("#cluster .server")).toHaveCount(3);
  await expect(page.locator("#live-run")).toContainText("Pause");
  await page.goBack();
  await expect(page.locator(".exercise")).toBeVisible();
});

test(
  "the manual is searchable, and links to the source and the tour",
  { tag: "@full-site" },
  async ({ site, page }) => {
    await page.goto(`${site}manual/index.html?search=PreVote`);
    await page.locator("#mdbook-searchresults a[href*='internals/raft']").first().click();
    await page.waitForLoadState("networkidle");
    await page.screenshot({ path: scratch("manual.png") });
    await page.getByRole("link", { name: "ReadIndex" }).click();
    await expect(page).toHaveTitle("crates/raft/src/reads.rs");
    await page.screenshot({ path: scratch("source.png") });
    await page.goBack();
    await page.click(".menu-title a");
    await expect(page.getByText("Start the tour")).toBeVisible();
  },
);
