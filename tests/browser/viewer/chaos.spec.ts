// Compares the pages of `kvraft chaos` with the reports and the revisions of their runs.

import { spawn } from "node:child_process";
import { writeFileSync } from "node:fs";
import { dirname } from "node:path";
import { text } from "node:stream/consumers";
import { expect } from "@playwright/test";
import { KVRAFT, scratch } from "../fixtures";
import { test } from "./page";

/** Runs `kvraft chaos`, which writes the page `name`. Returns its output. */
async function chaos(name: string, flags: string[], ...command: string[]) {
  const words = ["chaos", ...flags, "--html", scratch(name), "--", ...command];
  const env = { ...process.env, PATH: `${dirname(KVRAFT)}:${process.env.PATH}` };
  const child = spawn(KVRAFT, words, { env, stdio: ["ignore", "pipe", "pipe"] });
  const [stdout, stderr] = await Promise.all([text(child.stdout), text(child.stderr)]);
  return { stdout, stderr };
}

/** Prints the value of the key `report` at each revision. */
const PRINT_HISTORY = `revision=1
while kvraft get report --rev $revision --print-value-only 2>/dev/null; do
  revision=$((revision + 1))
done`;

test("an unfenced lock's page has the store's order and the report's names", async ({
  viewer,
  page,
}) => {
  const { stdout } = await chaos(
    "lock.html",
    ["--seed", "0", "--faults", "expire-lease", "--json", "--check", PRINT_HISTORY],
    "../../crates/chaos/examples/unfenced_lock.sh",
  );
  const { findings, check } = JSON.parse(stdout);
  const [{ client, requests }] = findings;
  await viewer.open(scratch("lock.html"));

  await test.step("the page opens at the delayed put", async () => {
    await expect(page.locator("#verdict")).toHaveText("⚠ unfenced lock");
    const delayed = requests.find((line: string) => line.includes("delayed until"));
    const put = (await page.locator("#panel > h2").textContent())!;
    expect(delayed).toContain(`s ${client} `);
    expect(delayed).toContain(`: ${put} on server`);
    await expect(page.locator("#panel > .where")).toContainText(client);
  });

  await test.step("the Key tab has the order of the revisions", async () => {
    await page.click("#tab-key");
    await page.selectOption("#panel select", "report");
    const table = page.locator("table.key", { hasText: "in which they took effect" });
    const column = (number: number) => table.locator(`td:nth-child(${number})`).allTextContents();
    await expect(table).toBeVisible();
    const values = (await column(2)).map((put) => /"(\w+, turn \d)"/.exec(put)![1]);
    const changes = (all: string[]) => all.filter((it, index) => it && it !== all[index - 1]);
    expect(changes(values)).toEqual(changes(check.output.split("\n")));
    // The order of sending differs, or the comparison would prove nothing.
    const sent = (await column(1)).map(parseFloat);
    expect(sent).not.toEqual(sent.toSorted((left, right) => left - right));
  });

  await page.fill("#search", '"bob, turn 4"');
  await page.press("#search", "Enter");
  await expect(page.locator("#panel > h2")).toHaveText(/^put .*"bob, turn 4"/);
});

test("a chaos page shows faults and output, and omits what is unknown", async ({
  viewer,
  page,
}) => {
  const plan = "set servers 3\nat 0.01s block s1 s2\nat 0.02s kill 3\nat 0.03s restart 3";
  writeFileSync(scratch("faults.plan"), plan);
  const put = "kvraft put k v --command-timeout 5m";
  // A fault can interrupt a put, whose outcome is then unknown.
  const retriedPut = `until ${put}; do sleep 0.1; done`;
  // The second put needs a leader, and the pause lets all faults happen.
  const script = `${retriedPut}; sleep 1; ${retriedPut}; echo '<b>why</b>' >&2; exit 3`;
  const [failed] = await Promise.all([
    chaos("faults.html", ["--plan", scratch("faults.plan")], "sh", "-c", script),
    chaos("none.html", ["-n", "1", "--faults", "none"], "sh", "-c", put),
  ]);
  expect(failed.stdout).toContain("OK\nOK\n");
  expect(failed.stderr).toContain("<b>why</b>\n");

  await viewer.open(scratch("faults.html"));
  await expect(page.locator("#failure")).toHaveText("Command failed: The program exited with 3.");
  await expect(page.locator("#panel >> text=<b>why</b>")).toBeVisible();
  await page.click("#tab-moments");
  await viewer.expectInPanel("server3 is killed, down for", "server3 starts again");
  await page.click(".moment.partitions");
  await expect(page.locator("#cluster .cut")).toHaveText(["server1 cannot reach server2"]);
  await page.click(".moment.crashes");
  await page.click("#tab-event");
  await viewer.expectInPanel("State of server3");
  await expect(page.locator("main")).not.toContainText("committed", { useInnerText: true });

  await viewer.open(scratch("none.html"));
  await expect(page.locator("#truncated")).toContainText("no requests are recorded");
  await expect(page.locator("#about")).toHaveText(/^1 server, \d+ recorded events/);
});
