// Does each lesson's exercise by clicking in its picture, and checks the answer to its question.

import { type Page, expect } from "@playwright/test";
import { LESSONS } from "../../../site/public/lessons.js";
import { scratch } from "../fixtures";
import { SCREENS, test } from "./server";
import { inspectSlide } from "./slide";

/** A paused exercise. Only the test advances it, so the machine's speed has no effect. */
class Exercise {
  private stepCount = 0;

  constructor(readonly page: Page) {}

  static async open(page: Page, site: string, name: string) {
    const exercise = new Exercise(page);
    await page.goto(`${site}exercise.html?lesson=${name}`);
    await expect(page.locator("#step")).toContainText("keeps sending heartbeats");
    await exercise.press("Pause");
    await exercise.read();
    return exercise;
  }

  /** The names of the servers that the picture shows with this status. */
  async servers(status: string) {
    const names = await this.page.locator(`#picture .member.${status} .name`).allTextContents();
    return names.map((name) => name.trim());
  }

  async leader() {
    const leaders = await this.servers("leader");
    expect(leaders).toHaveLength(1);
    return leaders[0];
  }

  /** The entries of a server's log that have this status. */
  entries(server: string, status: string) {
    return this.page.locator("#entries tr", { hasText: server }).locator(`td.${status}`);
  }

  button(name: string) {
    return this.page.getByRole("button", { name, exact: true });
  }

  async press(name: string) {
    await this.button(name).click();
    await this.waitForPicture();
  }

  /** Uses the keyboard, because the centres of two links may coincide. */
  async toggleLink(verb: "Cut" | "Repair", ...ends: string[]) {
    await this.button(`${verb} the link between ${ends.sort().join(" and ")}`).press("Enter");
    await this.waitForPicture();
  }

  /** Presses the buttons at one moment, and returns all sentences until the cluster rests. */
  async play(...names: string[]) {
    for (const name of names) await this.press(name);
    const sentences = [await this.read()];
    while (await this.button("Skip").isEnabled()) {
      await this.press("Skip");
      sentences.push(await this.read());
    }
    return sentences.join("\n");
  }

  private async waitForPicture() {
    await this.page.evaluate(async () => {
      do await new Promise(requestAnimationFrame);
      while (document.querySelector("#scene")!.ariaBusy === "true");
    });
    await expect(this.page.locator("#fatal")).toHaveCount(0, { timeout: 1 });
  }

  /** Checks the layout of the step on screen, and returns its sentence. */
  private async read() {
    const { defects, caption, controlCount } = await this.page.evaluate(inspectSlide);
    await this.page.screenshot({ path: scratch(`${++this.stepCount}.png`) });
    expect(defects, caption).toEqual([]);
    expect(controlCount).toBeLessThan(8);
    expect(caption).toMatch(/^[^.]+\.$/);
    expect(caption).not.toMatch(/undefined|NaN/);
    for (const part of await this.page
      .locator("#question, #picture, #entries table, #lesson")
      .all()) {
      await expect(part).toBeInViewport({ ratio: 0.99 });
    }
    return caption.replaceAll("\u00a0", " ");
  }
}

const SOLUTIONS: Record<string, (exercise: Exercise) => Promise<void>> = {
  async election(exercise) {
    const first = await exercise.play(`Crash ${await exercise.leader()}`);
    expect(first).toMatch(/crashes.*requests votes.*wins term \d with 2 of 3 votes/s);
    const second = await exercise.play(`Crash ${await exercise.leader()}`);
    expect(second).toMatch(/fewer than 2 of 3 votes.*has no leader\.$/s);
    expect(first + second).not.toContain("entry");
    expect(await exercise.servers("leader")).toEqual([]);
  },

  async write(exercise) {
    const leader = await exercise.leader();
    const [one, other] = await exercise.servers("follower");
    expect(await exercise.play(`Crash ${one}`, "Send a put")).toMatch(
      RegExp(`sends “x = 2”.*sends it to ${other}\\..*commits it.*responds “done”`, "s"),
    );
    const story = await exercise.play(`Crash ${other}`, "Send a put");
    expect(story).toMatch(/no follower receives it.*steps down.*no result for “x = 3”/s);
    await expect(exercise.entries(leader, "committed")).toHaveText([/x = 1/, /x = 2/]);
    await expect(exercise.entries(leader, "on-disk")).toHaveText([/x = 3/]);
  },

  async failover(exercise) {
    const leader = await exercise.leader();
    const story = await exercise.play(`Freeze ${leader}`);
    const outageMs = Number(/after (\d+) ms without a leader/.exec(story)![1]);
    expect(outageMs).toBeGreaterThan(750);
    expect(outageMs).toBeLessThan(2500);
    expect(await exercise.play(`Resume ${leader}`)).toContain("steps down");
    expect(await exercise.leader()).not.toBe(leader);
  },

  async partition(exercise) {
    for (const one of ["server1", "server2"]) {
      for (const other of ["server3", "server4"]) await exercise.toggleLink("Cut", one, other);
    }
    expect(await exercise.play()).toMatch(/steps down.*No server can get 3 of 4 votes/s);
    await expect(exercise.page.locator("#picture line.cut")).toHaveCount(4);
    expect(await exercise.servers("leader")).toEqual([]);
  },

  async "catch-up"(exercise) {
    const names = ["server1", "server2", "server3"];
    await exercise.play("Crash server3", "Send a put");
    expect(await exercise.play("Restart server3")).toContain("the entries that it has missed");
    const outage = await exercise.play(...names.map((name) => `Crash ${name}`));
    expect(outage).toContain("No server is running");
    expect(await exercise.play(...names.map((name) => `Restart ${name}`))).toContain("wins term");
    for (const name of names) {
      await expect(exercise.entries(name, "committed")).toHaveText([/x = 1/, /x = 2/, /no-op/]);
    }
  },

  async "figure-8"(exercise) {
    const story = await exercise.play(`Crash ${await exercise.leader()}`);
    expect(story).toMatch(/begins term \d with a no-op as entry (\d).*A majority has entry \1/s);
    const committed = exercise.entries(await exercise.leader(), "committed");
    await expect(committed).toHaveText([/x = 1 term 1/, /no-op term [2-9]/]);
  },

  async vote(exercise) {
    const leader = await exercise.leader();
    const [name] = await exercise.servers("follower");
    await exercise.play(`Crash ${name}`);
    expect(await exercise.play(`Restart ${name}`)).toContain(
      `${name} restarts, and reads term 1, its vote for ${leader} and its log from disk.`,
    );
  },

  async shrinking(exercise) {
    const leader = await exercise.leader();
    const followers = await exercise.servers("follower");
    for (const name of followers) await exercise.toggleLink("Cut", leader, name);
    await exercise.play("Send a put");
    await expect(exercise.entries(leader, "on-disk")).toHaveText([/x = 2/]);
    await exercise.toggleLink("Repair", leader, await exercise.leader());
    expect(await exercise.play()).toContain(`${leader} replaces its uncommitted entries`);
    await expect(exercise.page.locator("#entries")).not.toContainText("x = 2");
  },
};

const SIZES = { desktop: { width: 1440, height: 900 }, phone: SCREENS.phone };

for (const { name } of LESSONS) {
  for (const [screen, size] of Object.entries(SIZES)) {
    const tag = screen === "phone" && name !== "write" ? ["@full-site"] : [];
    test(`exercise ${name} on a ${screen}`, { tag }, async ({ site, page }) => {
      await page.setViewportSize(size);
      await SOLUTIONS[name](await Exercise.open(page, site, name));
    });
  }
}

test("clicks after a failed put all take effect", async ({ site, page }) => {
  const exercise = await Exercise.open(page, site, "write");
  const crashes = ["Crash server1", "Crash server2", "Crash server3"];
  expect(await exercise.play(...crashes, "Send a put")).toContain("The client gives up");
  expect(await exercise.play("Restart server1", "Restart server2")).not.toContain("gives up");
  expect(await exercise.servers("down")).toEqual(["server3"]);
});

test("a candidate that crashes is called a candidate", async ({ site, page }) => {
  const exercise = await Exercise.open(page, site, "election");
  await exercise.press(`Crash ${await exercise.leader()}`);
  await exercise.press("Skip");
  const [name] = await exercise.servers("candidate");
  expect(await exercise.play(`Crash ${name}`)).toContain(`The candidate ${name} crashes`);
});

test("an exercise plays by itself, in slow motion at each step", async ({ site, page }) => {
  await page.clock.install();
  await page.goto(`${site}exercise.html?lesson=vote`);
  await expect(page.locator("#clock")).toContainText("waiting for your click");
  const clock = await page.locator("#clock").textContent();
  await page.clock.runFor(1000);
  await expect(page.locator("#clock")).toHaveText(clock!);

  await page.evaluate(() => {
    const paces = new Set<string>();
    const element = document.querySelector("#clock")!;
    const record = () => paces.add(element.textContent.split(" · ")[1]);
    new MutationObserver(record).observe(element, { childList: true });
    Object.assign(globalThis, { paces });
  });
  await page.getByRole("button", { name: "Cut the link between server2 and server3" }).click();
  await expect(page.locator("#picture line.cut")).toHaveCount(1);
  await page.clock.runFor(6000);
  await expect(page.locator("#step")).toContainText("keeps sending heartbeats");
  expect(await page.evaluate("[...paces]")).toEqual(
    expect.arrayContaining(["slow motion", "real time", "waiting for your click"]),
  );
});

test("the details show the same run, and the picture continues from them", async ({
  site,
  page,
}) => {
  const exercise = await Exercise.open(page, site, "write");
  const leader = await exercise.leader();
  await expect(page.locator("#live-bar")).toBeHidden();
  await exercise.press(`Crash ${leader}`);
  await exercise.press("Show details");
  await expect(page.locator("#diagrams")).toBeVisible();
  await expect(page.locator("#cluster .down title")).toContainText(leader);
  // The simulation has run ahead of the picture, but the details must not give the election away.
  await expect(page.locator("#cluster .leader")).toHaveCount(0);
  await page.screenshot({ path: scratch("details.png") });
  await exercise.press("Hide details");
  await expect(page.locator("#step")).toContainText("crashes");

  await exercise.press("Show details");
  await page.getByText("Restart all").click();
  await expect(page.locator("#cluster .down")).toHaveCount(0);
  expect(await exercise.play("Hide details")).toMatch(/^The run continues.*wins term/s);
  expect(await exercise.servers("down")).toEqual([]);
  await exercise.press("Start again");
  await expect(page.locator("#step")).toContainText(/leads term\s1/);
});

test("a click repairs a server that the details have disconnected", async ({ site, page }) => {
  const exercise = await Exercise.open(page, site, "write");
  await exercise.press("Show details");
  await page.getByRole("button", { name: "Disconnect" }).first().click();
  await expect(page.getByRole("button", { name: "Reconnect" })).toBeVisible();
  await exercise.play("Hide details");
  await expect(page.locator("#picture line.cut")).toHaveCount(2);
  await exercise.toggleLink("Repair", "server1", "server2");
  await exercise.play();
  await expect(page.locator("#picture line.cut")).toHaveCount(0);
});

test("an exercise lies between two lessons, and hides its answer", async ({ site, page }) => {
  await page.goto(`${site}exercise.html?lesson=<b>bold</b>`);
  await expect(page.locator("#fatal")).toContainText('no lesson named "<b>bold</b>"');
  await page.goto(`${site}tour.html?step=last`);
  await page.getByText("Try it").click();
  const { answer } = LESSONS[0].exercise;
  await page.getByText("Show the answer").waitFor();
  await expect(page.getByText(answer)).toBeHidden();
  await page.getByText("Show the answer").click();
  await expect(page.getByText(answer)).toBeInViewport();
  await page.getByRole("button", { name: "Back", exact: true }).click();
  await page.getByText("Try it").click();
  await page.getByText("Next lesson").click();
  await expect(page.locator("#heading h1")).toContainText(LESSONS[1].title);
});
