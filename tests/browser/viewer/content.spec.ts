// Checks what the viewer decodes, derives and paints.

import { expect } from "@playwright/test";
import { RECORDED, replay, run } from "./model";
import { test } from "./page";

test.beforeEach(({ viewer }) => viewer.open(RECORDED, "#theme=light"));

test("the page decodes every event as it was written", async ({ viewer }) => {
  const shown = await viewer.run(async () => {
    const { FATES, fieldsOf, isReceive } = await import("viewer/decode.js");
    const { run, painter } = app.stage;
    const events = Array.from(run.at, (at, event) => [
      at,
      run.nodes[run.node[event]].name,
      run.shapes[run.shape[event]].kind,
      run.cause[event],
      FATES[run.fate[event]],
      isReceive(run, event) ? [] : fieldsOf(run, event),
    ]);
    const counts = [run.operations.length, run.bands.length, painter.layout.lanes.length];
    // One string crosses to the test much faster than many small values.
    return JSON.stringify({ events, counts });
  });
  const events = run.events.map(({ at, node, kind, cause, fate, fields }) => [
    at,
    run.nodes[node].name,
    kind,
    cause ?? -1,
    fate ?? "",
    fields.map((it) => [it.name, it.value]),
  ]);
  const counts = [run.operations.length, run.bands.length, run.nodes.length];
  expect(JSON.parse(shown)).toEqual({ events, counts });
});

test("server states and logs match a replay of the changes", async ({ page }) => {
  let event = -1;
  for (const expected of replay()) {
    if (++event % 100 !== 0 && event !== run.events.length - 1) continue;
    const shown = await page.evaluate((event) => {
      const { run, history } = app.stage;
      return JSON.stringify(
        run.nodes.flatMap((_, node) => {
          if (!history.servers[node]) return [];
          const state = { ...history.state(node, event), progress: undefined, log: [] };
          for (let index = state.first; index <= state.last; index++) {
            const entry = history.entry(node, index, event);
            state.log.push(entry && `${entry.index}@${entry.term}`);
          }
          return [state];
        }),
      );
    }, event);
    expect(JSON.parse(shown), `after event ${event}`).toEqual(expected);
  }
});

test("each kind of fault band is painted", async ({ viewer }) => {
  const [kinds, unpainted] = await viewer.run(() => {
    const { painter, run, scroll } = app.stage;
    app.escape();
    const kinds = [...new Set(run.bands.map((band) => band.kind))];
    return [
      kinds,
      kinds.filter((kind) => {
        const band = run.bands.find(
          (it) => it.kind === kind && run.nodes[it.nodes[0]]?.kind === "server",
        );
        if (!band) return false;
        const span = Math.max(band.to - band.from, 1e6);
        app.goTime(band.from - span / 2);
        app.show(band.from - span, band.to + span);
        app.render();
        const [x, lane] = [painter.x(band.from), painter.layout.byNode.get(band.nodes[0])];
        const box = [x, lane.top + 2 - scroll.scrollTop, painter.x(band.to) - x, lane.height - 4];
        // The line above a band has half of its colour.
        return (
          countPixels(box, app.colors.paper === "#ffffff" ? "#aaa49e" : app.colors.fault, 60) === 0
        );
      }),
    ];
  });
  expect(kinds.length).toBeGreaterThanOrEqual(2);
  expect(unpainted).toEqual([]);
});

test("a lost message is drawn and can be selected", async ({ viewer }) => {
  const [lost, hit] = await viewer.run(() => {
    const { painter, history, run, pointer } = app.stage;
    const event = history.lost.find((it) => history.target[it] >= 0)!;
    app.show(run.at[event] - 3e6, run.at[event] + 3e6);
    app.render();
    const [x, y] = painter.arrows.endOf(event);
    return [event, pointer.hit({ x, y }).event];
  });
  expect(hit).toBe(lost);
});

test("an operation is marked at its linearization point", async ({ viewer }) => {
  const { mark, beside, index } = await viewer.run(() => {
    const { painter, run, scroll } = app.stage;
    // Near its ends, the operation's own messages would cover the mark.
    const operation = run.operations.find(
      ({ from, to, point, outcome }) =>
        outcome === "ok" && point !== null && Math.abs((point - from) / (to - from) - 0.5) < 0.3,
    );
    const span = operation.to - operation.from;
    app.escape();
    app.goTime(operation.from - span / 2);
    app.show(operation.from - span, operation.to + span);
    app.chooseOperation(operation);
    app.render();
    const lane = painter.layout.byNode.get(operation.client);
    const ink = (offset: number, width: number) =>
      countPixels(
        [
          painter.x(operation.point) + offset,
          lane.top + 2 - scroll.scrollTop,
          width,
          lane.height - 4,
        ],
        app.colors.ink,
        60,
      );
    return { mark: ink(-2, 4), beside: ink(9, 3), index: operation.index };
  });
  expect(mark).toBeGreaterThanOrEqual(8);
  expect(beside).toBeLessThan(mark);
  await viewer.expectInPanel("took effect", `index ${index}`);
});

test("logs show the committed, durable and applied entries", async ({ viewer }) => {
  await viewer.run(() => app.goTime((app.begin + app.end) / 2));
  const cells = await viewer.run(() => {
    const { history, run, event } = app.stage;
    const heads = document.querySelectorAll("table.logs thead .marks");
    const rows = [...document.querySelectorAll("table.logs tbody tr")];
    const servers = run.nodes.flatMap(({ kind }, node) => (kind === "server" ? [node] : []));
    return servers.flatMap((node, column) => {
      const { commit, durable, applied } = history.state(node, event);
      const head = `committed\xa0${commit} · durable\xa0${durable} · applied\xa0${applied}`;
      return [
        [heads[column].textContent, head],
        ...rows.map((row) => {
          const index = Number(row.children[0].textContent);
          const label =
            index <= applied
              ? "applied"
              : index <= commit
                ? "committed"
                : index <= durable
                  ? "durable"
                  : "in memory";
          const shown = row.children[column + 1].querySelector(".mark")?.getAttribute("aria-label");
          return [shown, history.entry(node, index, event) ? label : undefined];
        }),
      ];
    });
  });
  expect(cells.map(([shown]) => shown)).toEqual(cells.map(([, expected]) => expected));
  expect(cells.filter(([shown]) => shown && !shown.includes("·")).length).toBeGreaterThan(10);
});

test("each step in an event's explanation precedes the next", async ({ viewer }) => {
  const { longest, invalid } = await viewer.run(async () => {
    const { storyOf } = await import("viewer/story.js");
    const { run, history } = app.stage;
    const isFault = (event: number) =>
      history.kind(event) === "Pause" ||
      ["down", "fault"].includes(history.markOfShape[run.shape[event]]);
    // Steps between nodes are messages, except after the initial faults.
    const isStep = (event: number, at: number, { [at - 1]: previous }: number[]) =>
      at === 0 ||
      (previous < event &&
        (at === 1 ||
          isFault(previous) ||
          run.cause[event] === previous ||
          run.node[event] === run.node[previous]));
    const stories: number[][] = Array.from(run.at, (_, event) => storyOf(history, event));
    return {
      longest: stories.reduce((most, story) => Math.max(most, story.length), 0),
      invalid: stories.filter((story, event) => story.at(-1) !== event || !story.every(isStep)),
    };
  });
  expect(invalid).toEqual([]);
  expect(longest).toBeGreaterThan(8);
});

test("a response's explanation starts with its request", async ({ viewer }) => {
  const starts = await viewer.run(async () => {
    const { answerOf, storyOfAnswer } = await import("viewer/story.js");
    const { run, history } = app.stage;
    const answered = run.operations.filter((it) => answerOf(history, it) >= 0);
    app.chooseOperation(answered.find((it) => it.outcome === "ok" && it.text.startsWith("put")));
    return answered.map((it) => {
      const [first] = storyOfAnswer(history, answerOf(history, it));
      return history.kind(first) === "Request" && run.node[first] === it.client;
    });
  });
  expect(new Set(starts)).toEqual(new Set([true]));
  await viewer.expectInPanel("How it was answered", " asks server", " on disk", "answers client");
});
