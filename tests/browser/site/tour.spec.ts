// Walks through every lesson and rule. Each throws when its run does not show what its text says.

import { execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import { type Page, expect } from "@playwright/test";
import { LESSONS } from "../../../site/public/lessons.js";
import { RULES } from "../../../site/public/rules.js";
import type { Step } from "../../../site/public/types";
import { KVRAFT, scratch } from "../fixtures";
import { SCREENS, test } from "./server";
import { inspectSlide } from "./slide";

async function expectLinksToResolve(page: Page) {
  for (const link of await page.locator("#references a, nav a:visible").all()) {
    const url = new URL((await link.getAttribute("href"))!, page.url());
    const response = await fetch(url);
    expect(response.status, url.href).toBe(200);
    const isAnchor = /^#[^=]+$/.test(url.hash);
    if (isAnchor) expect(await response.text(), url.href).toContain(` id="${url.hash.slice(1)}"`);
  }
}

async function expectDetails(page: Page) {
  await page.getByText("Show details").click();
  const isAtEvent = async () => {
    const { view, stage } = await viewer;
    return view.isSelected && stage.shown === stage.event;
  };
  await expect.poll(() => page.evaluate(isAtEvent)).toBe(true);
  await expectLinksToResolve(page);
  await page.getByText("Hide details").click();
}

for (const [kind, chapters] of Object.entries({ lesson: LESSONS, rule: RULES })) {
  for (const [place, { name, title }] of chapters.entries()) {
    for (const [screen, size] of Object.entries(SCREENS)) {
      const tag = screen === "phone" && place > 0 ? ["@full-site"] : [];
      test(`${kind} ${name} on a ${screen}`, { tag }, async ({ site, page }) => {
        await page.setViewportSize(size);
        await page.goto(`${site}tour.html?${kind}=${name}`);
        expect(await page.locator("#heading h1, #fatal").textContent()).toContain(title);
        const progress = page.locator("#lesson output");
        const count = Number((await progress.textContent())!.split(" ").at(-1));
        expect(count).toBeGreaterThan(3);
        for (let step = 1; step <= count; step++) {
          if (step > 1) await page.keyboard.press("ArrowRight");
          await expect(progress).toHaveText(`Step ${step} of ${count}`);
          const { defects, caption, scene, controlCount } = await page.evaluate(inspectSlide);
          await page.screenshot({ path: scratch(`${step}.png`) });
          expect(defects, caption).toEqual([]);
          expect(controlCount).toBe(3);
          // On a phone, the page scrolls as a whole.
          if (screen === "laptop") {
            await expect(page.locator("#lesson")).toBeInViewport({ ratio: 0.99 });
          }
          if (step === count - 1 && screen === "laptop") await expectDetails(page);
          expect(caption + scene).not.toMatch(/undefined|NaN|raise ?version/i);
          const isReason = kind === "rule" && step === count;
          if (!isReason) expect([1, 2], caption).toContain(caption.match(/[.?]( |$)/g)?.length);
          if (kind === "rule" && step === count - 1)
            expect(caption).toMatch(/reads? |second defence/);
        }
        if (kind === "rule") await expect(page.locator("article h2")).toBeInViewport();
      });
    }
  }
}

test("one button shows the viewer at each step's event", async ({ site, viewer, page }) => {
  await viewer.open(`${site}tour.html?lesson=figure-8&step=7`);
  await page.getByText("Show details").click();
  await expect(page.locator("#diagrams")).toBeVisible();
  await page.click("#lesson .primary");
  await viewer.expect(() => app.stage.shown === app.stage.run.violations[0]?.event).toBe(true);
  await expectLinksToResolve(page);
  await page.screenshot({ path: scratch("details.png") });
  await page.getByText("Hide details").click();
  await expect(page.locator("#picture circle.culprit")).toBeVisible();
  await expect(page.locator("#picture line.cut")).toHaveCount(3);
});

test("the last lesson leads to ten rules, which show lines of the source", async ({
  site,
  page,
}) => {
  await page.goto(`${site}exercise.html?lesson=${LESSONS.at(-1)!.name}`);
  await page.click("#lesson .primary");
  await expect(page.locator("#rules a")).toHaveCount(10);
  await page.getByText(RULES[1].title).click();
  const source = readFileSync(`../../${await page.locator(".patch p").innerText()}`, "utf8");
  await expect(page.locator(".patch del").first()).toBeVisible();
  for (const line of await page.locator(".patch :is(del, span)").allInnerTexts()) {
    expect(source).toContain(line);
  }
});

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

test("a step that draws a cut or a repair announces it", async ({ site, viewer }) => {
  await viewer.open(`${site}tour.html`);
  const captions = await viewer.run(async (site) => {
    const { RunEvent } = await import(`${site}events.js`);
    const lessons: typeof LESSONS = (await import(`${site}lessons.js`)).LESSONS;
    const rules: typeof RULES = (await import(`${site}rules.js`)).RULES;
    const parts = lessons.flatMap(({ runs }) => Object.entries(runs));
    const announcement = /\bcuts?\b|heal|splits|repaired|connected only|fault/;
    const unannounced = new Set<string>();
    for (const [run, steps] of parts.concat(rules.map((rule) => [rule.name, rule.steps]))) {
      let announced: Step["event"] = await RunEvent.load(run);
      for (const { event, text } of steps(announced)) {
        if (announcement.test(text)) announced = event;
        // The picture has no links to a crashed server.
        const running = event.servers(({ power }) => power !== "down");
        const links = running.flatMap((from) => running.map((to) => [from, to]));
        const isChanged = ([from, to]: string[]) =>
          from !== to && event.isCut(from, to) !== announced.isCut(from, to);
        if (links.some(isChanged)) unannounced.add(text);
      }
    }
    return [...unannounced];
  }, site);
  expect(captions).toEqual([]);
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
  await page.getByText("Try it").click();
  await page.getByText("Next lesson").click();
  await expect(page.locator("#heading h1")).toContainText(`Lesson 2 of 8 ${LESSONS[1].title}`);
  await page.click("#lesson .primary");
  await page.reload();
  await expect(page.locator("#entries td.in-memory")).toHaveText("color = blue term 1");
  await page.getByRole("button", { name: "Back" }).click();
  await expect(page.locator("#lesson output")).toContainText("Step 1");
  await expect(page.getByRole("button", { name: "Back" })).toBeDisabled();
  await expect(page.getByRole("button", { name: "Back" })).toBeFocused();
});

test("a saved plan reproduces the lesson's run", async ({ site, viewer, page }) => {
  await viewer.open(`${site}tour.html`);
  await page.getByText("Show details").click();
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
