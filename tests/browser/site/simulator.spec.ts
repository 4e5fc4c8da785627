// Checks the simulator's page: failover, links, downloads and failures, and WebAssembly's speed.

import { readFileSync } from "node:fs";
import { gzipSync } from "node:zlib";
import { type Page, expect } from "@playwright/test";
import { kvraft, scratch } from "../fixtures";
import { SCREENS, SITE, test } from "./server";

/** Page script that lists the events of the run. */
function events() {
  const { run, history } = app.stage;
  return Array.from(run.at, (at, event) => `${at} ${run.node[event]} ${history.kind(event)}`);
}

async function download(page: Page, button: string) {
  const [file] = await Promise.all([page.waitForEvent("download"), page.click(button)]);
  return file.path();
}

for (const [screen, size] of Object.entries(SCREENS)) {
  const tag = screen === "phone" ? ["@full-site"] : [];
  test(
    `a failover replays from its link on a ${screen}`,
    { tag },
    async ({ site, viewer, page }) => {
      await page.setViewportSize(size);
      // Invalid settings of the view are ignored.
      await viewer.open(`${site}simulator.html#seed=42&event=1.5&tab=__proto__`);
      const leader = page.locator("#cluster .leader title");
      const [first] = (await leader.textContent())!.split(":");
      await page.screenshot({ path: scratch("opened.png"), fullPage: true });
      await page.click("#live-crash");
      await expect(page.locator("#cluster .down title")).toContainText(first);
      await expect(leader).toHaveCount(1);
      await expect(page).toHaveURL(/seed=42.*crash\+leader/);
      await page.fill("#live-key", "mine");
      await page.press("#live-key", "Enter");
      await expect(page).toHaveURL(/get\+mine/);
      await page.getByRole("button", { name: "❚❚ Pause" }).click();
      await viewer.expect(() => app.live.status.running).toBe(false);
      await expect(page).toHaveURL(RegExp(`until=${await viewer.run(() => app.live.status.now)}$`));
      const original = await viewer.run(events);

      await viewer.open(page.url());
      // A pause may fall between simultaneous events, all of which the replay includes.
      expect((await viewer.run(events)).slice(0, original.length)).toEqual(original);
      await page.screenshot({ path: scratch("replayed.png"), fullPage: true });
      const plan = await download(page, "#live-save");
      expect(readFileSync(plan, "utf8")).toMatch(/^seed 42$.*^at \S+ crash leader$/ms);
      kvraft("sim --plan", plan);
      expect(readFileSync(await download(page, "#live-shiviz"), "utf8")).toMatch(
        /^server1 \{.*"server2":/m,
      );

      await viewer.run(() => app.goTime(1e9));
      await page.click("#live-branch");
      await expect(page).toHaveURL(/faults=&/);
      await page.getByRole("combobox", { name: "Servers" }).selectOption("3");
      await page.getByText("New run").click();
      await expect(page.locator("#cluster .server")).toHaveCount(3);
    },
  );
}

for (const [name, fragment, message] of [
  ["markup", "seed=<img src=x>", "not `<img src=x>`"],
  ["an unknown fault", "faults=at 1s <b>melt</b> 1", "<b>melt</b>"],
  ["a broken escape", "servers=%E0%A4%A", "servers must be a number from 1 to 7"],
  ["too many faults", `faults=${"at+1s+heal%0A".repeat(10_000)}`, "too long"],
]) {
  test(`a link with ${name} gives a message and a new start`, async ({ site, page }) => {
    await page.goto(`${site}simulator.html#${fragment}`);
    await expect(page.locator("#fatal")).toContainText(message);
    await page.screenshot({ path: scratch("message.png") });
    await page.getByText("Start again").click();
    await expect(page.locator("#cluster .leader")).toBeVisible();
  });
}

test.describe("WebAssembly", { tag: "@full-site" }, () => {
  test("a panic gives its message and a new start", async ({ site, viewer, page }) => {
    await viewer.open(`${site}simulator.html`);
    // Rust panics when it converts a negative time.
    await page.workers()[0].evaluate(() => void (performance.now = () => -1));
    await expect(page.locator("#fatal")).toContainText(/The simulator panicked at .*negative/s);
    await page.getByText("Start again").click();
    await expect(page.locator("#cluster .leader")).toBeVisible();
  });

  // Times depend on the machine's load, so they are only printed.
  test("measure size and speed", async ({ site, viewer, page }) => {
    const files = new Set<string>();
    page.on("request", (request) => files.add(request.url().replace(site, "")));
    await viewer.open(`${site}simulator.html`);
    await page.waitForFunction(() => document.querySelector("#cluster .leader"));
    const electionMs = await page.evaluate(() => performance.now());
    expect(files).toContain("kvraft_wasm_bg.wasm");
    const sizes = [...files]
      .filter((it) => !it.includes(":"))
      .map((it) => gzipSync(readFileSync(`${SITE}/${it}`)).length);
    const bytes = sizes.reduce((sum, size) => sum + size);
    expect(bytes).toBeLessThan(3e6);

    const clocks = () => [app.live.status.now / 1e6, performance.now()];
    await viewer.run(() => app.live.tell({ do: "speed", speed: 100 }));
    const before = await page.evaluate(clocks);
    await page.waitForFunction(() => app.live.status.now > 60e9);
    const after = await page.evaluate(clocks);
    const speed = (after[0] - before[0]) / (after[1] - before[1]);
    console.log(`download with gzip: ${(bytes / 1e6).toFixed(2)} MB (target: at most 3)
first leader shown after: ${(electionMs / 1e3).toFixed(2)} s (target: at most 2)
first minute of five servers, painted: ${speed.toFixed(1)} times real time (target: at least 1)`);
  });
});
