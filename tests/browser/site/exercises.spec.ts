// Does each lesson's exercise with the page's buttons, and checks the answer to its question.

import { spawnSync } from "node:child_process";
import { type Page, expect } from "@playwright/test";
import { LESSONS } from "../../../site/public/lessons.js";
import { KVRAFT, scratch } from "../fixtures";
import type { Viewer } from "../viewer/page";
import { SCREENS, test } from "./server";

/** A paused simulation. Only the test advances it, so the machine's speed has no effect. */
class Simulation {
  constructor(
    readonly page: Page,
    private viewer: Viewer,
  ) {}

  servers(): Promise<(ServerState & { id: number })[]> {
    return this.viewer.run(() => {
      const { run, history } = app.stage;
      return run.nodes.flatMap(({ kind, name }, node) =>
        kind === "server"
          ? [{ ...history.state(node, run.count - 1), id: Number(name.at(-1)) }]
          : [],
      );
    });
  }

  async running(role: string) {
    const servers = await this.servers();
    return servers.filter((it) => it.role === role && !["down", "paused"].includes(it.power));
  }

  async leader() {
    const leaders = await this.running("leader");
    expect(leaders).toHaveLength(1);
    return leaders[0];
  }

  async click(selector: string) {
    await this.page.click(selector);
    await this.waitForResponse();
  }

  inject(fault: string) {
    return this.click(`[data-fault='${fault}']`);
  }

  async advance(seconds: number) {
    await this.viewer.run(
      (ns) => app.live.tell({ do: "until", at: app.live.status.now + ns }),
      seconds * 1e9,
    );
    await this.waitForResponse();
  }

  private async waitForResponse() {
    await this.page.waitForFunction(() => !app.live.isAsking);
    await expect(this.page.locator("#live-says")).toBeEmpty();
  }
}

const SOLUTIONS: Record<string, (simulation: Simulation) => Promise<void>> = {
  async election(simulation) {
    for (const leaderCount of [1, 0]) {
      await simulation.click("#live-crash");
      await simulation.advance(4);
      expect(await simulation.running("leader")).toHaveLength(leaderCount);
    }
  },

  async write(simulation) {
    const { id } = await simulation.leader();
    const commit = async () => (await simulation.servers())[id - 1].commit;
    const isCommitting = [];
    for (const follower of await simulation.running("follower")) {
      await simulation.inject(`pause ${follower.id}`);
      await simulation.advance(0.25);
      const before = await commit();
      await simulation.advance(2);
      isCommitting.push((await commit()) > before);
    }
    expect(isCommitting).toEqual([true, false]);
  },

  async failover(simulation) {
    const { id, term } = await simulation.leader();
    await simulation.inject(`pause ${id}`);
    await simulation.advance(0.75);
    expect(await simulation.running("leader")).toEqual([]);
    await simulation.advance(3);
    expect((await simulation.leader()).term).toBeGreaterThan(term);
  },

  async partition(simulation) {
    for (const id of [1, 2]) await simulation.page.getByLabel(`server${id} on one side`).check();
    await simulation.click("#live-split");
    await simulation.advance(5);
    expect(await simulation.running("leader")).toEqual([]);
  },

  async "catch-up"(simulation) {
    const { commit, term } = await simulation.leader();
    for (const id of [1, 2, 3]) await simulation.inject(`crash ${id}`);
    await simulation.click("[data-live=startAll]");
    await simulation.advance(4);
    expect((await simulation.leader()).term).toBeGreaterThan(term);
    for (const server of await simulation.servers()) expect(server.commit).toBeGreaterThan(commit);
  },

  async "figure-8"(simulation) {
    await simulation.click("#live-crash");
    await simulation.advance(3);
    const first = await simulation.page.evaluate(
      ({ id, term, commit }) => {
        const { run, history } = app.stage;
        const node = run.nodes.findIndex(({ name }) => name === `server${id}`);
        const entries = Array.from({ length: commit }, (_, at) =>
          history.entry(node, at + 1, run.count - 1),
        );
        return entries.find((entry) => entry?.term === term);
      },
      await simulation.leader(),
    );
    expect(first.term).toBeGreaterThan(1);
    expect(first.text).toContain("no-op");
  },

  async vote(simulation) {
    const [{ id, term }] = await simulation.running("follower");
    // An isolated server can learn its term only from its disk.
    for (const fault of ["partition isolate", "crash", "restart"])
      await simulation.inject(`${fault} ${id}`);
    await simulation.advance(0.5);
    expect(term).toBeGreaterThan(0);
    expect(await simulation.running("follower")).toContainEqual(
      expect.objectContaining({ id, term }),
    );
  },
};

for (const { name, exercise } of LESSONS) {
  test(`exercise ${name}`, async ({ site, viewer, page }) => {
    await page.setViewportSize(SCREENS.laptop);
    if (!exercise.command) {
      await viewer.open(
        `${site}simulator.html?exercise=${name}#servers=${exercise.servers}&until=${3e9}`,
      );
      const simulation = new Simulation(page, viewer);
      await simulation.leader();
      return SOLUTIONS[name](simulation);
    }
    const words = exercise.command.split(" ").slice(1);
    const { stdout } = spawnSync(KVRAFT, words, { cwd: scratch(""), encoding: "utf8" });
    await viewer.open(scratch(stdout.match(/^page: +(.+)$/m)![1]));
    await viewer.expect(() => app.stage.run.violations.length).toBe(1);
    const faults = await viewer.run(() => app.stage.run.bands.map(({ kind }) => kind));
    expect(new Set(faults)).toEqual(new Set(["clock", "partition"]));
  });
}
