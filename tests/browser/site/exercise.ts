// Drives the page of an exercise with the mouse, and checks the layout of each step.

import { type Page, expect } from "@playwright/test";
import { scratch } from "../fixtures";
import { inspectSlide } from "./slide";

const normalize = (text: string) => text.replace(/\s+/g, " ");

/** A paused exercise. Only the test advances it, so the machine's speed has no effect. */
export class Exercise {
  private screenshotCount = 0;

  constructor(readonly page: Page) {}

  static async open(page: Page, site: string, name: string) {
    const exercise = new Exercise(page);
    await page.goto(`${site}exercise.html?lesson=${name}`);
    await exercise.pause();
    return exercise;
  }

  /** Waits until the page has loaded, and pauses it. */
  async pause() {
    await this.page.locator("#picture, #fatal").waitFor();
    await this.waitForPicture();
    if (await this.button("Pause").isVisible()) await this.press("Pause");
  }

  async startAgain() {
    await Promise.all([this.page.waitForEvent("load"), this.button("Start again").click()]);
    await this.pause();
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

  async press(...names: string[]) {
    for (const name of names) {
      await this.button(name).click();
      await this.waitForPicture();
    }
  }

  /** Clicks on the line between two servers, at a share of its length. */
  async clickLink(one: string, other: string, share = 0.35) {
    const centre = async (name: string) => {
      const circle = this.page.locator("#picture .member", { hasText: name }).locator("circle");
      const { x, y, width, height } = (await circle.boundingBox())!;
      return { x: x + width / 2, y: y + height / 2 };
    };
    await this.page.locator("#picture").scrollIntoViewIfNeeded();
    const [from, to] = [await centre(one), await centre(other)];
    await this.page.mouse.click(from.x + (to.x - from.x) * share, from.y + (to.y - from.y) * share);
    await this.waitForPicture();
  }

  /** Presses the buttons at one moment, and returns all sentences until the cluster rests. */
  async play(...names: string[]) {
    await this.press(...names);
    const sentences = [await this.read()];
    while (await this.button("Skip").isEnabled()) {
      // A key needs fewer frames than a click.
      await this.button("Skip").press("Enter");
      await this.waitForPicture();
      sentences.push(await this.read());
    }
    return sentences.join("\n");
  }

  async feedback() {
    return normalize(await this.page.locator("#feedback").innerText());
  }

  /** Expects that the page has not confirmed a solution, and gives this hint. */
  async expectHint(text: string) {
    expect(await this.feedback()).toMatch(RegExp(`^Hint: .*${text}`));
    await this.page.screenshot({ path: scratch(`hint-${++this.screenshotCount}.png`) });
  }

  async expectSolved(text: string) {
    expect(await this.feedback()).toMatch(RegExp(`^Solved: .*${text}`));
  }

  /** Everything that a reload must keep. */
  async snapshot() {
    const texts = await this.page.locator("#feedback, #scene, #step, #earlier").allTextContents();
    const clock = await this.page.locator("#clock").innerText();
    return { texts, clock: clock.replace(/·.*·/, "") };
  }

  async waitForPicture() {
    const failure = await this.page.evaluate(async () => {
      const failure = () => document.querySelector("#fatal")?.textContent;
      do await new Promise(requestAnimationFrame);
      while (document.querySelector("#scene")!.ariaBusy === "true" && !failure());
      return failure();
    });
    expect(failure).toBeUndefined();
  }

  /** Checks the layout of the step on screen, and returns its sentence. */
  async read() {
    const { defects, caption, controlCount } = await this.page.evaluate(inspectSlide);
    expect(defects, caption).toEqual([]);
    expect(controlCount).toBeLessThan(8);
    expect(caption).toMatch(/^[^.]+\.$/);
    expect(caption + (await this.feedback())).not.toMatch(/undefined|NaN/);
    return normalize(caption);
  }
}
