// Checks the page of a trace in which the coordinator starts an election.

import { writeFileSync } from "node:fs";
import { expect } from "@playwright/test";
import { kvraft, scratch } from "../fixtures";
import { test } from "./page";

/** The records of a failover, in the order and the older format in which 0.3.1 writes them. */
function failover() {
  const clocks: Record<string, Record<string, number>> = { coord: {}, server2: {}, server3: {} };
  const lines: string[] = [];
  const record = (node: string, Tag: string, Body: object) => {
    const VectorClock = clocks[node];
    VectorClock[node] = (VectorClock[node] ?? 0) + 1;
    lines.push(JSON.stringify({ TracerIdentity: node, TraceID: 1, Tag, Body, VectorClock }));
  };
  const send = (from: string, to: string, tag: string, body: object) => {
    const token = { Token: `token ${lines.length}` };
    record(from, tag, body);
    record(from, "GenerateTokenTrace", token);
    for (const [node, count] of Object.entries(clocks[from])) {
      clocks[to][node] = Math.max(count, clocks[to][node] ?? 0);
    }
    record(to, "ReceiveTokenTrace", token);
  };
  record("coord", "ServerFail", { ServerId: 1 });
  record("coord", "ServerFail", { ServerId: 5 });
  record("coord", "NewClusterView", { View: "AgME" });
  send("coord", "server2", "LeaderFailOver", {
    ServerId: 2,
    FailedLeaderId: 1,
    Peers: [],
    Term: 2,
  });
  for (const PreVote of [true, false]) {
    const vote = { Term: 2, PreVote };
    const request = { ...vote, CandidateId: 2, LastLogIndex: 0, LastLogTerm: 0, To: 3 };
    send("server2", "server3", "VoteRequestSent", request);
    send("server3", "server2", "VoteResponseSent", { ...vote, VoterId: 3, Granted: true });
  }
  record("server2", "BecameLeader", { ServerId: 2, Term: 2 });
  return `${lines.join("\n")}\n`;
}

test("an election in a trace starts at the failure that the coordinator detected", async ({
  viewer,
  page,
}) => {
  writeFileSync(scratch("failover.log"), failover());
  kvraft("trace convert --to html", scratch("failover.log"), "-o", scratch("failover.html"));
  await viewer.open(scratch("failover.html"));
  const { story, view } = await viewer.run(async () => {
    const { storyOf } = await import("viewer/story.js");
    const { tell } = await import("viewer/words.js");
    const { run, history } = app.stage;
    const events: number[] = storyOf(history, run.count - 1);
    return { story: events.map((event) => tell(history, event)), view: tell(history, 2) };
  });
  expect(story[0]).toBe("coord detects the failure of server 1");
  expect(story[1]).toContain("notifies server 2 that the leader, server 1, has failed");
  expect(story.at(-1)).toContain("leads term 2");
  expect(view).toBe("coord considers these servers alive: 2, 3, 4");
  // A trace does not know which links are cut.
  await expect(page.locator("#cluster .server")).toHaveCount(2);
  await expect(page.locator("#cluster line")).toHaveCount(0);
});
