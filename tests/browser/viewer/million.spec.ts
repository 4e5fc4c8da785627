// Checks large runs: page size, visibility of rare events, and speed. Recording a million events
// takes minutes, so only the nightly run does that.

import { spawnSync } from "node:child_process";
import { statSync } from "node:fs";
import { expect } from "@playwright/test";
import { KVRAFT, scratch } from "../fixtures";
import { test, type Viewer } from "./page";

/** Five servers under every kind of fault. */
const RUN =
  "sim -n 5 --seconds 600 --faults=crash,power,kill,rolling," +
  "fuse,pause,suspend,jump,drift,slow,stall,sync-error,write-error,full,disconnect,partition," +
  "block,clog,loss,duplicate,reorder,corrupt,rot,members,regrow,transfer,replace,stop,usurp";

// Recording the run takes minutes on a busy machine.
test.describe.configure({ timeout: 1_800_000 });

/** Records and opens a run with at least `eventCount` events, and returns its file. */
async function openRun(viewer: Viewer, load: string, eventCount: number) {
  const file = scratch("large.html");
  const words = `${RUN} ${load}`.split(" ");
  // A cluster that is slow or ends early records too few events.
  for (const seed of ["7", "11", "12", "13", "5"]) {
    // The verdict is ignored: under this load, the clients of some seeds do not finish in time.
    const { stderr } = spawnSync(KVRAFT, [...words, "--seed", seed, "--html", file]);
    expect(statSync(file, { throwIfNoEntry: false }), String(stderr)).toBeDefined();
    await viewer.open(file);
    if ((await viewer.run(() => app.stage.run.count)) >= eventCount) return file;
  }
  throw new Error(`no seed records ${eventCount} events`);
}

const openMillion = (viewer: Viewer) => openRun(viewer, "--clients 64 --ops-max 1200", 1_000_000);

/** Looks for each fault, election and violation at four zoom levels. */
function findMarks(viewer: Viewer) {
  return viewer.run(() => {
    const { painter, history, run, scroll } = app.stage;
    const colors: Untyped = {
      leader: app.colors.leader,
      fault: app.colors.fault,
      down: app.colors.ink,
    };
    const result = { count: 0, hidden: [] as string[] };
    const isInView = (at: number) => painter.span.from <= at && at <= painter.span.to;
    const check = (name: string, at: number, y: number, color: string) => {
      result.count++;
      if (countPixels([painter.x(at) - 7, y - 21, 14, 42], color, 24) === 0)
        result.hidden.push(name);
    };
    app.escape();
    // The faults end before the run does.
    const start = run.at[history.marks[Math.floor(history.marks.length * 0.4)]];
    for (const zoom of [1, 10, 100, 1000]) {
      app.show(start, start + (app.end - app.begin) / zoom);
      // Also check the lanes below the window.
      for (let top = 0; top < scroll.scrollHeight; top += scroll.clientHeight - 60) {
        scroll.scrollTop = top;
        app.render();
        for (const event of history.marks) {
          const [at, color] = [run.at[event], colors[history.markOfShape[run.shape[event]]]];
          const x = painter.x(at);
          const y = painter.layout.byNode.get(run.node[event])?.middle - scroll.scrollTop;
          const isInside =
            160 <= x && x <= painter.width - 8 && 21 <= y && y <= scroll.clientHeight - 21;
          if (color && isInView(at) && isInside)
            check(`event ${event} at zoom ${zoom}`, at, y, color);
        }
      }
      scroll.scrollTop = 0;
      app.render();
      for (const { at } of run.violations) {
        if (isInView(at)) check(`violation at zoom ${zoom}`, at, 40, app.colors.violation);
      }
    }
    return result;
  });
}

test("50,000 events hide no fault, election or violation", async ({ viewer }) => {
  await openRun(viewer, "--clients 8 --ops-max 200", 50_000);
  const { count, hidden } = await findMarks(viewer);
  expect(hidden).toEqual([]);
  expect(count).toBeGreaterThan(20);
});

test("a million events fit in 15 MB and hide no fault, election or violation @nightly", async ({
  viewer,
}) => {
  expect(statSync(await openMillion(viewer)).size).toBeLessThanOrEqual(15_000_000);
  const { count, hidden } = await findMarks(viewer);
  expect(hidden).toEqual([]);
  expect(count).toBeGreaterThan(100);
});

// The limits are three times the usual values on an idle machine.
test("a million events open in 9 s and move at 100 ms per frame @nightly", async ({ viewer }) => {
  const file = await openMillion(viewer);
  let [openMs, frameMs] = [Infinity, Infinity];
  // The best attempt counts, because other load can only slow the viewer down.
  for (let attempt = 0; attempt < 8 && (openMs > 9000 || frameMs > 100); attempt++) {
    await viewer.open(file);
    const [opened, median, p95] = await viewer.run(async () => {
      const nextFrame = () => new Promise<number>(requestAnimationFrame);
      const zoomIn = () => app.zoom(0.9);
      const shake = (frame: number) => app.pan(frame % 2 ? 0.05 : -0.03);
      const moves = [
        () => app.pan(0.02),
        zoomIn,
        shake,
        zoomIn,
        () => app.pan(0.04),
        () => app.zoom(1 / 0.85),
      ];
      const times = [];
      app.whole();
      for (let frame = 0, before = await nextFrame(); frame < 300; frame++) {
        moves[Math.floor(frame / 50)](frame);
        const now = await nextFrame();
        times.push(now - before);
        before = now;
      }
      times.sort((a, b) => a - b);
      return [app.opened, times[149], times[284]].map(Math.round);
    });
    console.log(`opened in ${opened} ms; frame time: median ${median} ms, p95 ${p95} ms`);
    [openMs, frameMs] = [Math.min(openMs, opened), Math.min(frameMs, p95)];
  }
  expect(openMs).toBeLessThanOrEqual(9000);
  expect(frameMs).toBeLessThanOrEqual(100);
});
