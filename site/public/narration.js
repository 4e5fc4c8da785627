// Turns the events of a live run into steps of one sentence. Routine messages get no step.

import { describeEntry } from "./entries.js";

/** @typedef {import("./events.js").RunEvent} RunEvent */
/** @typedef {import("./types").LiveStep} LiveStep */
/** @typedef {(event: RunEvent) => Pick<LiveStep, "text" | "arrows"> | undefined} Describer */

/** A server sends its messages this soon after the event that causes them, in nanoseconds. */
const SEND_TIME_MAX = 1e6;
/** The interval of heartbeats in an exercise. Also more than an election needs. */
const HEARTBEAT_INTERVAL = 100e6;
/** The time for followers to learn of the last commit. */
const SETTLE_TIME = 0.3e9;
/** More than a client's timeout, and than the longest election timeout. */
const QUIET_TIME = 3.5e9;

/** The messages whose late arrival has an effect. */
const MESSAGE_NAMES = new Map([
  ["Append", "an append"],
  ["AppendAnswer", "an acknowledgement"],
  ["CommitNotice", "the notice of a commit"],
  ["Heartbeat", "a heartbeat"],
  ["VoteRequest", "a request for its vote"],
  ["VoteAnswer", "the response to its request for a vote"],
]);

/** @param {RunEvent} event */
const describeMajority = (event) =>
  `${Math.floor(event.servers().length / 2) + 1} of ${event.servers().length} votes`;

/** @param {string | number} request Such as `put x = 1`. */
const quotePut = (request) => `“${String(request).replace("put ", "")}”`;

/**
 * Returns one arrow for each server that receives a message of this kind from `node`.
 * @type {(events: RunEvent[], kind: string, node: string, label: string) => import("./types").Arrow[]}
 */
function findArrows(events, kind, node, label) {
  const sends = events.filter((it) => it.matches(kind, { node }) && it.isDelivered());
  return [...new Map(sends.map((it) => [it.fields.to, it.arrow(label)])).values()];
}

/** @type {(event: RunEvent, kind: string, label: string) => import("./types").Arrow[]} */
const arrowsFrom = (event, kind, label) =>
  findArrows(event.following(SEND_TIME_MAX), kind, event.node, label);

/**
 * Returns the states of a running server before and after its event.
 * @param {RunEvent} event
 */
function findChange(event) {
  if (!event.node.startsWith("server") || event.kind === "Start") return undefined;
  return { before: event.previous().state(event.node), after: event.state() };
}

/** @type {Describer} */
function describeProcess(event) {
  const { kind, node } = event;
  if (!["Crash", "Pause", "Resume", "Start"].includes(kind)) return undefined;
  const { role, term, vote } = event.state();
  const standing = role === "candidate" ? "candidate" : "follower";
  const subject = role === "leader" ? `The leader, ${node},` : `The ${standing} ${node}`;
  const ballot = vote === "none" ? "" : `, its vote for ${vote === node ? "itself" : vote}`;
  const texts = {
    Crash: `${subject} crashes: its connections close, and it keeps only what is on its disk.`,
    Pause: `${subject} freezes, but its connections stay open.`,
    Resume: `${node} resumes, and reads the messages that have arrived meanwhile.`,
    Start: `${node} restarts, and reads term ${term}${ballot} and its log from disk.`,
  };
  return { text: texts[/** @type {keyof typeof texts} */ (kind)] };
}

/** @type {Describer} */
function describeFault(event) {
  if (event.kind !== "Fault") return undefined;
  const fault = String(event.fields.what);
  // These have an event of their own at the server.
  if (/^(crash|restart|pause|resume) /.test(fault)) return undefined;
  const [, verb, ...ids] = /^(block|unblock) s(\d) s(\d)$/.exec(fault) ?? [];
  const [one, other] = ids.toSorted().map((id) => `server${id}`);
  // The details can also inject other faults, and can change one direction of a link.
  if (!verb || event.isCut(one, other) !== event.isCut(other, one)) {
    return { text: `The simulator applies “${fault}”.` };
  }
  const outcome = event.isCut(one, other) ? "is cut, and drops every message" : "is repaired";
  return { text: `The link between ${one} and ${other} ${outcome}.` };
}

/** @type {Describer} */
function describeLateArrival(event) {
  if (event.kind !== "Arrival") return undefined;
  const send = event.sendEvent();
  const name = MESSAGE_NAMES.get(send.kind);
  if (!name) return undefined;
  const cut = event.isCut(send.node, event.node) ? "their link was cut" : undefined;
  const fault = { down: "it crashed", paused: "it froze" }[event.state(send.node).power] ?? cut;
  if (!fault) return undefined;
  return {
    arrows: [send.arrow("sent earlier")],
    text: `${event.node} receives ${name}, which ${send.node} sent before ${fault}.`,
  };
}

/**
 * Explains how the first follower notices that it has lost its leader.
 * @type {Describer}
 */
function describeSuspicion(event) {
  if (event.kind !== "BecamePreCandidate") return undefined;
  const { node } = event;
  const before = event.at(event.time - 1);
  const { leader } = before.state(node);
  const leaderless = before.servers((it) => it.power === "up" && it.leader === "none");
  if (leader === "none" || leaderless.length > 0) return undefined;
  const contact = event.backUntil(
    (it) => it.index === 0 || (it.matches("Arrival", { node }) && it.sendEvent().node === leader),
  );
  if (event.time - contact.time > 3 * HEARTBEAT_INTERVAL) {
    return {
      text: `${node} has received nothing from ${leader} for ${event.millisecondsSince(contact)} ms,
        so its election timeout expires.`,
    };
  }
  if (event.state(leader).power !== "down") return undefined;
  return {
    text: `${node} sees its connection to ${leader} close, so it does not wait for its election
      timeout.`,
  };
}

/** @type {Describer} */
function describeFailedPreVote(event) {
  if (event.kind !== "BecamePreCandidate") return undefined;
  const { node } = event;
  const isResolved = event
    .following(3 * HEARTBEAT_INTERVAL)
    .some((it) => it.matches("BecameCandidate", { node }) || it.state(node).leader !== "none");
  if (isResolved) return undefined;
  return {
    arrows: arrowsFrom(event, "PreVoteRequest", "would you vote for me?"),
    text: `${node} has no leader, but its pre-vote gets fewer than ${describeMajority(event)}, so it
      starts no election.`,
  };
}

/** @type {Describer} */
function describeCampaign(event) {
  if (event.kind !== "BecameCandidate") return undefined;
  return {
    arrows: arrowsFrom(event, "VoteRequest", "vote for me"),
    text: `${event.node} has no leader and has passed its pre-vote, so it requests votes for term
      ${event.fields.term}.`,
  };
}

/** @type {Describer} */
function describeVictory(event) {
  if (event.kind !== "BecameLeader") return undefined;
  const votes = event.votes();
  const count = `${votes.length + 1} of ${event.servers().length} votes`;
  const victory = `${event.node} wins term ${event.fields.term} with ${count}`;
  const arrows = votes.map((vote) => vote.arrow("vote"));
  if (event.fields.term === 1 || event.previous().leader()) {
    return { arrows, text: `${victory}.` };
  }
  const loss = event.previous().backUntil((it) => it.index === 0 || !!it.previous().leader());
  return {
    arrows,
    text: `${victory}, after ${event.millisecondsSince(loss)} ms without a leader.`,
  };
}

/** @type {Describer} */
function describeDemotion(event) {
  const { kind, node } = event;
  if (kind === "QuorumLost") {
    return { text: `No majority has responded to ${node} for an election timeout: it steps down.` };
  }
  const change = findChange(event);
  if (change?.before.role !== "leader" || change.after.term === change.before.term)
    return undefined;
  return {
    text: `${node} sees the higher term ${change.after.term} in a message, and steps down.`,
  };
}

/** @type {Describer} */
function describeReturn(event) {
  if (event.kind !== "BecameFollower" || !event.fields.leader) return undefined;
  const { leader, term } = event.fields;
  if (event.state(String(leader)).power !== "up") return undefined;
  if (event.time - event.latest("BecameLeader", { term }).time < HEARTBEAT_INTERVAL) {
    return undefined;
  }
  return {
    arrows: [{ from: String(leader), to: event.node, label: `I lead term ${term}` }],
    text: `${event.node} receives a message from the leader, ${leader}, and follows it.`,
  };
}

/** @type {Describer} */
function describeClient(event) {
  const { node, fields } = event;
  if (event.matches("Request", { attempt: 1 })) {
    return {
      arrows: [{ ...event.arrow(), from: "client" }],
      text: `A client sends ${quotePut(fields.what)} to ${fields.to}.`,
    };
  }
  if (!event.matches("Reply", { what: "done" })) return undefined;
  const put = quotePut(event.latest("Request", { node: fields.to }).fields.what);
  return {
    arrows: [{ ...event.arrow(), to: "client" }],
    text: `${node} applies ${put} to its data, and responds “done”.`,
  };
}

/** @type {Describer} */
function describeAppend(event) {
  const change = findChange(event);
  if (change?.after.role !== "leader" || change.after.last <= change.before.last) return undefined;
  const { last, term } = change.after;
  const { kind, text } = describeEntry(event.entry(last)?.text ?? "");
  const action = kind === "no-op" ? `begins term ${term} with a no-op` : `appends “${text}”`;
  const arrows = arrowsFrom(event, "Append", `append entry ${last}`);
  const receivers = new Intl.ListFormat("en-GB").format(arrows.map((it) => it.to));
  const copies = receivers ? `and sends it to ${receivers}` : "but no follower receives it yet";
  return { arrows, text: `${event.node} ${action} as entry ${last}, ${copies}.` };
}

/** @type {Describer} */
function describeCommit(event) {
  const change = findChange(event);
  if (change?.after.role !== "leader" || change.after.commit <= change.before.commit) {
    return undefined;
  }
  const { commit, progress } = change.after;
  const holders = progress.filter(({ matched }) => matched >= commit);
  const label = `stored entry ${commit}`;
  const earlier = commit > change.before.commit + 1 ? " and all entries before it" : "";
  return {
    arrows: holders.map(({ peer }) => ({ from: peer, to: event.node, label })),
    text: `A majority has entry ${commit} on disk, so ${event.node} commits it${earlier}.`,
  };
}

/** @type {Describer} */
function describeTruncation(event) {
  if (event.kind !== "LogTruncated") return undefined;
  return {
    text: `${event.node} replaces its uncommitted entries from number ${event.fields.first} on,
      because they conflict with the leader's log.`,
  };
}

/** @type {Describer} */
function describeCatchUp(event) {
  if (event.kind !== "AppendAnswer" || !event.fields.matched) return undefined;
  const append = event.lastReceived("Append");
  const { commit, entries, prev } = append.fields;
  if (entries === 0 || commit <= prev) return undefined;
  return {
    arrows: [append.arrow(`append after entry ${prev}`)],
    text: `${event.node} receives the entries that it has missed, up to entry
      ${event.fields.matched}.`,
  };
}

const ROLE_DESCRIBERS = [
  describeProcess,
  describeFault,
  describeLateArrival,
  describeSuspicion,
  describeFailedPreVote,
  describeCampaign,
  describeVictory,
  describeDemotion,
  describeReturn,
];
const LOG_DESCRIBERS = [
  describeClient,
  describeAppend,
  describeCommit,
  describeTruncation,
  describeCatchUp,
];

/**
 * A client's timeout is not an event, so these steps come from the operations.
 * @param {RunEvent} start Any event of the run.
 * @returns {Iterable<LiveStep>}
 */
function* describeFailedPuts(start) {
  for (const { outcome, text, to } of start.history.run.operations) {
    if (outcome === "ok" || to === null) continue;
    const put = quotePut(text);
    const sentence =
      outcome === "failed"
        ? `The client gives up on ${put}, which has had no effect.`
        : `The client gets no result for ${put}, and cannot know whether it will be committed.`;
    yield { event: start.at(to), time: to, text: sentence };
  }
}

/**
 * Returns a time between two heartbeats, so that a click at rest finds no message in flight.
 * @type {(run: RunEvent, lastStepTime: number) => number}
 */
function findRestTime(run, lastStepTime) {
  const settled = lastStepTime + SETTLE_TIME;
  const since = run.at(settled - HEARTBEAT_INTERVAL);
  const heartbeat = since.following(settled - since.time).find((it) => it.kind === "Heartbeat");
  return heartbeat ? heartbeat.time + 1.5 * HEARTBEAT_INTERVAL : settled;
}

/**
 * Returns the steps from one move until just before the next. A sentence occurs only once, because
 * a server without a majority repeats its pre-vote forever.
 * @type {(run: RunEvent, from: number, to: number, describers: Describer[]) => LiveStep[]}
 */
function describeInterval(run, from, to, describers) {
  /** @type {LiveStep[]} */
  const steps = [];
  const since = run.at(from - 1);
  for (const event of since.following(to - 1 - since.time)) {
    for (const describe of describers) {
      const step = describe(event);
      if (!step || steps.some(({ text }) => text === step.text)) continue;
      steps.push({ ...step, event: event.at(event.time), time: event.time });
    }
  }
  steps.push(...[...describeFailedPuts(run)].filter(({ time }) => from <= time && time < to));
  steps.sort((a, b) => a.time - b.time);

  // The cluster has rested if the next move follows that very step, or a long quiet time.
  const restTime = findRestTime(run, steps.at(-1)?.time ?? from);
  if (to === restTime + 1 || to > restTime + QUIET_TIME) steps.push(describeRest(run, restTime));
  return steps;
}

/**
 * Returns the steps of a run from `startTime` on. The last one describes the cluster at rest.
 * @param {RunEvent} run Any event of the run.
 * @param {number} startTime
 * @param {import("./types").Move[]} moves
 * @param {boolean} hasLog Whether to describe puts and log entries.
 */
export function narrate(run, startTime, moves, hasLog) {
  const describers = hasLog ? [...ROLE_DESCRIBERS, ...LOG_DESCRIBERS] : ROLE_DESCRIBERS;
  const times = [startTime, ...moves.map(({ time }) => time).filter((time) => time > startTime)];
  return times.flatMap((from, index) =>
    describeInterval(run, from, times[index + 1] ?? Infinity, describers),
  );
}

/**
 * Describes a cluster in which nothing changes any more.
 * @param {RunEvent} start Any event of the run.
 * @param {number} time
 * @returns {LiveStep}
 */
function describeRest(start, time) {
  const event = start.at(time);
  const leader = event.leader();
  if (leader) {
    const recent = start.at(time - HEARTBEAT_INTERVAL).following(2 * HEARTBEAT_INTERVAL);
    const arrows = findArrows(recent, "Heartbeat", leader, "heartbeat");
    const text = `${leader} leads term ${event.state(leader).term}, and keeps sending heartbeats.`;
    return { event, time, arrows, text, isRest: true };
  }
  const isRunning = event.servers(({ power }) => power === "up").length > 0;
  const reason = isRunning ? `can get ${describeMajority(event)}` : "is running";
  const text = `No server ${reason}, so the cluster has no leader.`;
  return { event, time, text, isRest: true };
}
