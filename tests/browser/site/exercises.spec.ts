// Does each lesson's exercise by clicking in its picture: first wrongly, and then correctly.

import { expect } from "@playwright/test";
import { LESSONS } from "../../../site/public/lessons.js";
import { scratch } from "../fixtures";
import { Exercise } from "./exercise";
import { SCREENS, test } from "./server";

const SOLUTIONS: Record<string, (exercise: Exercise) => Promise<void>> = {
  async election(exercise) {
    const followers = await exercise.servers("follower");
    await exercise.play(...followers.map((name) => `Crash ${name}`));
    await exercise.expectHint(`${followers[0]} was not the leader`);
    await exercise.play(...followers.map((name) => `Restart ${name}`));

    const first = await exercise.play(`Crash ${await exercise.leader()}`);
    expect(first).toMatch(/crashes.*does not wait.*requests votes.*wins term \d with 2 of 3/s);
    expect(await exercise.feedback()).toBe(`Now crash ${await exercise.leader()}.`);
    const second = await exercise.play(`Crash ${await exercise.leader()}`);
    expect(second).toMatch(/fewer than 2 of 3 votes.*has no leader\.$/s);
    expect(first + second).not.toContain("entry");
    await exercise.expectSolved("Two leaders have crashed");
  },

  async write(exercise) {
    const leader = await exercise.leader();
    const [one, other] = await exercise.servers("follower");
    await exercise.press(`Crash ${one}`, `Crash ${other}`);
    await exercise.expectHint("No put was committed");

    expect(await exercise.play(`Restart ${other}`, "Send a put")).toMatch(
      RegExp(`sends “x = 2”.*sends it to ${other}\\..*commits it.*responds “done”`, "s"),
    );
    await exercise.press(`Crash ${other}`);
    expect(await exercise.feedback()).toContain("send a put now");
    const story = await exercise.play("Send a put");
    expect(story).toMatch(/no follower receives it.*steps down.*no result for “x = 3”/s);
    await expect(exercise.entries(leader, "committed")).toHaveText([/x = 1/, /x = 2/]);
    await expect(exercise.entries(leader, "on-disk")).toHaveText([/x = 3/]);
    await exercise.expectSolved(`${leader} has stored “x = 3”`);
  },

  async failover(exercise) {
    const leader = await exercise.leader();
    const [follower] = await exercise.servers("follower");
    await exercise.play(`Freeze ${follower}`);
    await exercise.expectHint(`${follower} was not the leader`);
    await exercise.play(`Resume ${follower}`);

    const story = await exercise.play(`Freeze ${leader}`);
    expect(story).toContain("its election timeout expires");
    const outageMs = Number(/after (\d+) ms without a leader/.exec(story)![1]);
    expect(outageMs).toBeGreaterThan(750);
    expect(outageMs).toBeLessThan(2500);
    expect(await exercise.play(`Resume ${leader}`)).toContain("steps down");
    await exercise.expectSolved(`no leader for ${outageMs} ms`);
  },

  async partition(exercise) {
    // The label of this link's heartbeat covers the point where the other diagonal crosses it.
    await exercise.clickLink("server1", "server3", 0.5);
    expect(await exercise.read()).toContain("between server1 and server3 is cut");
    await exercise.clickLink("server1", "server2");
    await exercise.clickLink("server1", "server4");
    await exercise.expectHint("Each pair needs its own link");

    await exercise.clickLink("server1", "server2");
    await exercise.clickLink("server2", "server3");
    // This point is within the buttons of both diagonals.
    await exercise.clickLink("server2", "server4", 0.48);
    expect(await exercise.feedback()).not.toContain("Solved");
    expect(await exercise.play()).toMatch(/2 and server4 is cut.*No server can get 3 of 4 votes/s);
    await exercise.expectSolved("each pair has only two");
  },

  async "catch-up"(exercise) {
    const names = ["server1", "server2", "server3"];
    await exercise.play("Crash server3", "Send a put");
    expect(await exercise.play("Restart server3")).toContain("the entries that it has missed");
    await exercise.expectHint("server3 restarted too early");

    const outage = await exercise.play(...names.map((name) => `Crash ${name}`));
    expect(outage).toContain("No server is running");
    expect(await exercise.play(...names.map((name) => `Restart ${name}`))).toContain("wins term");
    for (const name of names) {
      await expect(exercise.entries(name, "committed")).toHaveText([/x = 1/, /x = 2/, /no-op/]);
    }
    await exercise.expectSolved("committed up to entry 4");
  },

  async "figure-8"(exercise) {
    const oldLeader = await exercise.leader();
    await exercise.play(`Crash ${oldLeader}`);
    await exercise.expectHint("no uncommitted put");

    const leader = await exercise.leader();
    const [follower] = await exercise.servers("follower");
    await exercise.play(`Crash ${follower}`, "Send a put");
    expect(await exercise.feedback()).toContain("“x = 2” is stored, but not committed");
    expect(await exercise.play(`Restart ${follower}`)).toMatch(
      /with a no-op as entry (\d).*A majority has entry \1 on disk.*all entries before it/s,
    );
    const committed = exercise.entries(leader, "committed");
    await expect(committed).toHaveText([/x = 1/, /no-op/, /x = 2 term 2/, /no-op term 3/]);
    await exercise.expectSolved("no-op of term 3, and so also committed “x = 2” of term 2");
  },

  async vote(exercise) {
    const oldLeader = await exercise.leader();
    await exercise.play(`Crash ${oldLeader}`);
    await exercise.play(`Restart ${oldLeader}`);
    await exercise.expectHint(`${oldLeader} was not a follower`);

    const leader = await exercise.leader();
    const name = (await exercise.servers("follower")).find((name) => name !== oldLeader);
    expect(await exercise.play(`Crash ${name}`, `Restart ${name}`)).toContain(
      `${name} restarts, and reads term 2, its vote for ${leader} and its log from disk.`,
    );
    await exercise.expectSolved(`${name} has read term 2, and its vote for ${leader}`);
  },

  async shrinking(exercise) {
    const leader = await exercise.leader();
    await exercise.press("Send a put", "Skip");
    await expect(exercise.entries(leader, "in-memory")).toHaveText([/x = 2/]);
    await exercise.press(`Crash ${leader}`);
    await expect(exercise.entries(leader, "put")).toHaveText([/x = 1/]);
    expect(await exercise.play()).toContain(`an append, which ${leader} sent before it crashed`);
    await exercise.expectHint("only in memory");

    await exercise.startAgain();
    for (const name of await exercise.servers("follower")) await exercise.clickLink(leader, name);
    await exercise.play("Send a put");
    await expect(exercise.entries(leader, "on-disk")).toHaveText([/x = 2/]);
    await exercise.clickLink(leader, await exercise.leader());
    expect(await exercise.play()).toContain(`${leader} replaces its uncommitted entries`);
    await expect(exercise.page.locator("#entries")).not.toContainText("x = 2");
    await exercise.expectSolved("deleted “x = 2” from its disk, after 4 clicks");

    // A needless click that changes nothing else.
    await exercise.page.goto(exercise.page.url().replace("&move=", "&move=2+resume+1&move="));
    await exercise.pause();
    await exercise.expectHint("after 5 clicks");
  },
};

for (const { name } of LESSONS) {
  for (const [screen, size] of Object.entries(SCREENS)) {
    const tag = screen === "phone" && name !== "write" ? ["@full-site"] : [];
    test(`exercise ${name} on a ${screen}`, { tag }, async ({ site, page }) => {
      await page.setViewportSize(size);
      await SOLUTIONS[name](await Exercise.open(page, site, name));
      await page.evaluate(() => scrollTo(0, 0));
      for (const part of await page.locator("#question, #scene, #step").all()) {
        await expect(part).toBeInViewport({ ratio: 0.99 });
      }
    });
  }
}

test("the address and the lesson lead back to the moves", async ({ site, page }) => {
  const exercise = await Exercise.open(page, site, "vote");
  await exercise.clickLink("server2", "server3");
  const story = await exercise.play("Crash server3", "Restart server3");
  await exercise.expectSolved("server3 has read term 1");
  await expect(exercise.button("Skip")).toBeFocused();
  await page.getByText("Earlier steps").click();
  await expect(page.locator("#earlier").getByText(story.split("\n")[0])).toBeVisible();
  const solved = await exercise.snapshot();
  const address = page.url();

  await exercise.button("Back").click();
  await page.getByText("Try it").click();
  await exercise.pause();
  expect(await exercise.snapshot()).toEqual(solved);

  await exercise.startAgain();
  await expect(page.locator("#clock")).toContainText("0 clicks");
  await page.goBack();
  await exercise.pause();
  expect(await exercise.snapshot()).toEqual(solved);

  // A new tab shares no storage. It also keeps a moment at which the cluster does not rest.
  const shared = new Exercise(await page.context().newPage());
  await shared.page.goto(address);
  await shared.pause();
  expect(await shared.snapshot()).toEqual(solved);
  await shared.press("Crash server1", "Skip");
  const unsettled = await shared.snapshot();
  await shared.page.reload();
  await shared.pause();
  expect(await shared.snapshot()).toEqual(unsettled);
});

test("an invalid address is explained, and leads to a new start", async ({ site, page }) => {
  for (const [move, message] of [
    ["<b>soon</b>+crash+1", "“<b>soon</b>” is not a time"],
    ["2+crash+4", "there is no server 4"],
  ]) {
    await page.goto(`${site}exercise.html?lesson=vote&move=${move}`);
    await expect(page.locator("#fatal")).toContainText(message);
  }
  await page.getByRole("link", { name: "Start again" }).click();
  await expect(page.locator("#step")).toContainText("keeps sending heartbeats");
});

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
  await exercise.press("Skip", "Skip");
  const [name] = await exercise.servers("candidate");
  expect(await exercise.play(`Crash ${name}`)).toContain(`The candidate ${name} crashes`);
});

test("an exercise plays by itself, but waits for a put that must be quick", async ({
  site,
  page,
}) => {
  const exercise = await Exercise.open(page, site, "figure-8");
  const clock = page.locator("#clock");
  const seconds = async () => parseFloat(await clock.innerText());
  // Each frame lasts 100 ms for the page.
  await page.evaluate(() => {
    const request = requestAnimationFrame;
    let frameMs = performance.now();
    const tick = () => request(() => ((frameMs += 100), tick()));
    tick();
    window.requestAnimationFrame = (callback) => request(() => callback(frameMs));
  });
  const start = await seconds();
  await exercise.press("Crash server2", "Crash server3", "Play");
  await expect(clock).toContainText("waiting for your click");
  expect(await seconds()).toBe(start);

  await page.evaluate(() => {
    const clocks: string[] = [];
    const element = document.querySelector("#clock")!;
    const record = () => clocks.push(element.textContent);
    new MutationObserver(record).observe(element, { childList: true });
    Object.assign(globalThis, { clocks });
  });
  await exercise.press("Send a put");
  await expect(page.locator("#step")).toContainText("steps down");
  await expect(exercise.entries("server1", "on-disk")).toHaveText([/x = 2/]);
  const clocks = await page.evaluate<string[]>("clocks");
  expect(clocks.join()).toMatch(/stopped for this step.*real time/);
  const times = [start, ...clocks.map(parseFloat)];
  expect(times).toEqual(times.toSorted((a, b) => a - b));
});

test("the details show the same run, and the picture continues from them", async ({
  site,
  page,
}) => {
  const exercise = await Exercise.open(page, site, "write");
  const leader = await exercise.leader();
  await expect(page.locator("#live-bar")).toBeHidden();
  await exercise.press("Send a put", "Skip");
  await expect(exercise.entries(leader, "in-memory")).toHaveText([/x = 2/]);
  await exercise.press(`Crash ${leader}`);
  await exercise.press("Show details");
  await expect(page.locator("#diagrams")).toBeVisible();
  await expect(page.locator("#logs")).toContainText("Put(x,1)");
  await expect(page.locator("#logs")).not.toContainText("Put(x,2)");
  await expect(page.locator("#cluster .down title")).toContainText(leader);
  // The simulation has run ahead of the picture, but the details must not give the election away.
  await expect(page.locator("#cluster .leader")).toHaveCount(0);
  await page.screenshot({ path: scratch("details.png") });
  await exercise.press("Hide details");
  await expect(page.locator("#step")).toContainText("crashes");

  await exercise.press("Show details");
  await page.getByText("Restart all").click();
  await expect(page.locator("#cluster .down")).toHaveCount(0);
  await expect(page).toHaveURL(/crash\+1&move=[\d.]+\+restart\+all/);
  expect(await exercise.play("Hide details")).toMatch(/restarts.*wins term/s);
  expect(await exercise.servers("down")).toEqual([]);
});

test("a click repairs a server that the details have disconnected", async ({ site, page }) => {
  const exercise = await Exercise.open(page, site, "write");
  await exercise.press("Show details");
  await page.getByRole("button", { name: "Disconnect" }).first().click();
  await expect(page.getByRole("button", { name: "Reconnect" })).toBeVisible();
  await exercise.play("Hide details");
  await expect(page.locator("#picture line.cut")).toHaveCount(2);
  await exercise.button("Repair the link between server1 and server2").press("Enter");
  await exercise.waitForPicture();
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
