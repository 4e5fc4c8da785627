// How an event came about: from each event to the one that it had to wait for, back to where it began.
//
// A message is caused by its send. What a server does by itself follows from something that it did or
// heard before; which kind of thing that is, says a table.

import { lowerBound } from "viewer/base.js";
import { fieldOf, isReceive, isSend, kindOf } from "viewer/decode.js";

/** Steps that are told, and events of a node that are looked through for each. */
const STEPS_MAX = 40;
const LOOK_BACK = 4000;
/** What follows something at once does so within this time: in nanoseconds, or in steps. */
const SOON = { virtual: 1e6, wall: 3e6, logical: 30 };

const FROM_LEADER = ["<Append", "<Heartbeat", "<CommitNotice", "<SnapshotChunk"];

/** What each kind of event follows: the latest of these on its node. "<" is the arrival of a message. */
const AFTER = {
  BecamePreCandidate: [...FROM_LEADER, "Start", "ServerStart"],
  PreVoteRequest: ["BecamePreCandidate"],
  PreVoteAnswer: ["<PreVoteRequest"],
  BecameCandidate: ["<PreVoteAnswer", "<TimeoutNow", "BecamePreCandidate"],
  VoteRequest: ["BecameCandidate"],
  VoteGranted: ["<VoteRequest", "<PreVoteAnswer", "<TimeoutNow"],
  VoteAnswer: ["VoteGranted", "<VoteRequest"],
  BecameLeader: ["<VoteAnswer", "BecameCandidate"],
  BecameFollower: [...FROM_LEADER, "<VoteRequest", "<VoteAnswer", "<AppendAnswer", "<HeartbeatAnswer", "QuorumLost"],
  QuorumLost: ["<AppendAnswer", "<HeartbeatAnswer"],
  LogChanged: ["<Request", "<Forward", "<Append", "BecameLeader"],
  Append: ["<Request", "<Put", "<Forward", "<ForwardChange", "LogChanged", "BecameLeader", "<AppendAnswer", "<HeartbeatAnswer"],
  AppendAnswer: ["Durable", "<Append"],
  CommitNotice: ["<AppendAnswer", "Durable"],
  PutCommitted: ["<AppendAnswer"],
  GetCommitted: ["<HeartbeatAnswer", "<Get"],
  HeartbeatAnswer: ["<Heartbeat"],
  Forward: ["<Request", "BecameFollower"],
  ForwardRefused: ["<Forward"],
  ReadRequest: ["<Request", "BecameFollower"],
  ReadAnswer: ["<HeartbeatAnswer", "<ReadRequest"],
  TimeoutNow: ["TransferBegun"],
  SnapshotTaken: ["<SnapshotChunk"],
  SnapshotInstalled: ["<SnapshotChunk"],
  Versions: ["<VersionsWanted"],
  LeaseTold: ["<ForwardLease"],
};

/**
 * In a trace, whose records have no times: real servers write down what they send before they write
 * down what they have become, so only what they heard is sure to be earlier.
 */
const AFTER_IN_TRACES = { ...AFTER, VoteRequest: ["<PreVoteAnswer", "<TimeoutNow"] };

/** Answers are to the message of whoever they go to. */
const ANSWERS = /^(PreVote|Vote|Append|Heartbeat)Answer$/;

/** What follows from whatever was heard, written or applied last. */
const FOLLOWS_ANY = /^(Reply|Ignored|ConflictFound|LogTruncated|MembersChanged|MembersCommitted|Committed|.*Recvd)$/;

/** What may come long after the event that it follows: it waits for a timer, the disk, or a leader. */
const WAITS = /^(BecamePreCandidate|QuorumLost|VoteRequest|VoteAnswer|AppendAnswer|Forward)$/;

/** What a server does because it has heard nothing for a while. */
const HEARS_NOBODY = /^(BecamePreCandidate|QuorumLost)$/;

/** The latest event of the same node before `event` for which `isMeant` holds; -1 if there is none. */
function latest(history, event, isMeant) {
  const events = history.eventsOf[history.run.node[event]];
  const place = lowerBound(events, event);
  for (let at = place - 1; at >= 0 && place - at < LOOK_BACK; at--) {
    if (isMeant(events[at])) return events[at];
  }
  return -1;
}

/**
 * In a trace, a slow follower's answer may be the last thing that the leader heard without being the
 * cause of anything. Finds the real cause of an Append or a commit; -1 if the trace does not say.
 */
function causeAtLeader(history, event, kind) {
  const { run, target } = history;
  const isHeard = (one, kinds) => isReceive(run, one) && kinds.test(kindOf(run, one));
  if (kind === "Append") {
    const isEarlierAppend = (one) =>
      isSend(run, one) && kindOf(run, one) === "Append" && target[one] === target[event];
    // What a server heard before it was elected is not why it sends now.
    const found = latest(history, event, (one) => isEarlierAppend(one) || isHeard(one, /^(Put|Forward|VoteAnswer)$/));
    return found >= 0 && isHeard(found, /^(Put|Forward)$/) ? found : -1;
  }
  const commit = history.servers[run.node[event]]?.commit;
  if (kind !== "PutCommitted" || !commit) return -1;
  // An answer that came after the commit index rose did not raise it.
  const rose = commit.events.findLast((one) => one <= event) ?? event;
  return latest(history, rose, (one) =>
    isHeard(one, /^AppendAnswer$/) && fieldOf(run, one, "MatchIndex") >= commit.at(event));
}

/**
 * In a trace, the coordinator's part in an election: it notices a failure, and notifies a server,
 * which then asks for votes. -1 if the event is no such step.
 */
function causeAtCoordinator(history, event, kind) {
  const { run } = history;
  if (kind === "LeaderFailOver") {
    const failed = fieldOf(run, event, "FailedLeaderId");
    return latest(history, event, (one) =>
      kindOf(run, one) === "ServerFail" && fieldOf(run, one, "ServerId") === failed);
  }
  if (kind !== "PreVoteRequest") return -1;
  // After a leader's message or the votes of an earlier campaign, the notification is not the reason.
  const found = latest(history, event, (one) =>
    isReceive(run, one) && /^(LeaderFailOver|Append|VoteAnswer)$/.test(kindOf(run, one)));
  return found >= 0 && kindOf(run, found) === "LeaderFailOver" ? found : -1;
}

/** The event that `event` had to wait for; -1 if it began something. */
function before(history, event) {
  const { run } = history;
  if (isReceive(run, event)) return run.cause[event];
  const kind = kindOf(run, event);
  const written = kind === "Durable" || kind === "Applied" ? ofState(history, event, kind) : -1;
  if (written >= 0) return written;
  const isTrace = run.clock === "logical";
  const cause = isTrace ? causeAtLeader(history, event, kind) : -1;
  if (cause >= 0) return cause;
  const notice = isTrace ? causeAtCoordinator(history, event, kind) : -1;
  if (notice >= 0) return notice;
  const table = isTrace ? AFTER_IN_TRACES : AFTER;
  const isOfAny = FOLLOWS_ANY.test(kind);
  if (!isOfAny && !Object.hasOwn(table, kind)) return -1;
  const kinds = new Set(table[kind]);
  const target = ANSWERS.test(kind) ? history.target[event] : -1;
  const found = latest(history, event, (one) => {
    const isHeard = isReceive(run, one);
    if (isOfAny) return isHeard || /^(Applied|Durable)$/.test(kindOf(run, one));
    if (!isHeard && isTrace && !/Start$/.test(kindOf(run, one))) return false;
    if (isHeard && target >= 0 && run.node[run.cause[one]] !== target) return false;
    return kinds.has(`${isHeard ? "<" : ""}${kindOf(run, one)}`);
  });
  const isSoon = run.at[event] - run.at[found] <= SOON[run.clock];
  return isSoon || WAITS.test(kind) ? found : -1;
}

/** What was synced was written before, and what was applied was committed. */
function ofState(history, event, kind) {
  const server = history.servers[history.run.node[event]];
  if (!server) return -1;
  if (kind === "Durable") {
    const entry = server.log.find(server.durable.at(event), event);
    const born = entry < 0 ? -1 : server.log.born[entry];
    return born < event ? born : -1;
  }
  const { events, values } = server.commit;
  const applied = server.applied.at(event);
  let place = events.findLastIndex((one) => one < event);
  while (place > 0 && values[place - 1] >= applied) place--;
  return place < 0 ? -1 : events[place];
}

/**
 * The events that led to `event`, and it, in their order. Where a server fell silent, they begin with
 * what kept its messages away.
 */
export function storyOf(history, event) {
  const story = [event];
  while (story.length < STEPS_MAX) {
    const one = story.at(-1);
    const next = before(history, one);
    if (next < 0) break;
    if (HEARS_NOBODY.test(kindOf(history.run, one)) && isReceive(history.run, next)) {
      const faults = silence(history, history.run.cause[next], one);
      if (faults.length > 0) {
        story.push(...faults);
        break;
      }
    }
    story.push(next);
  }
  return story.reverse();
}

/**
 * What kept messages away between the last one that came and `event`, the latest first: a server's
 * end or pause, and the fault that cut off the sender or the receiver.
 */
function silence({ run, marks, markOfShape, eventsOf }, send, event) {
  const nodes = [run.node[send], run.node[event]];
  const between = (events) =>
    Array.from(events.slice(lowerBound(events, send + 1), lowerBound(events, event)));
  const stop = nodes.flatMap((node) => between(eventsOf[node])).find((one) =>
    markOfShape[run.shape[one]] === "down" || kindOf(run, one) === "Pause");
  const cuts = run.bands.filter(({ kind, nodes: hit }) =>
    /^(partition|link)$/.test(kind) && nodes.some((node) => hit.includes(node)));
  const begins = new Set(cuts.map(({ from }) => from));
  const cut = between(marks).find((one) => kindOf(run, one) === "Fault" && begins.has(run.at[one])
    && !/^(crash|kill|pause)/.test(fieldOf(run, one, "what")));
  return [stop, cut].filter((one) => one !== undefined).sort((left, right) => right - left);
}

/** Who voted for the server that leads from `event` on, itself first, and how many could vote. */
export function votesOf(history, event) {
  const { run } = history;
  const voters = new Set([history.name(run.node[event])]);
  const asked = new Set();
  const term = fieldOf(run, event, "term");
  const isYes = (one) => /^(yes|true)$/.test(fieldOf(run, one, "granted") ?? fieldOf(run, one, "Granted"));
  latest(history, event, (one) => {
    const kind = kindOf(run, one);
    if (kind === "VoteAnswer" && isReceive(run, one) && fieldOf(run, one, "term") === term && isYes(one)) {
      voters.add(history.name(run.node[run.cause[one]]));
    }
    if (kind === "VoteRequest" && isSend(run, one)) {
      asked.add(fieldOf(run, one, "to") ?? fieldOf(run, one, "To"));
    }
    return kind === "BecameCandidate";
  });
  return { voters: [...voters], count: asked.size + 1 };
}

/** A client's messages while it waited for an operation. In one moment, one may end and the next begin. */
export function messagesOf({ run, eventsOf, timesOf, end }, { client, from, to }) {
  const times = timesOf[client];
  const events = Array.from(eventsOf[client].subarray(times.lower(from), times.upper(to ?? end)));
  return events.filter((event) => run.at[event] !== (isReceive(run, event) ? from : to));
}

/** The message that brought a client its answer; -1 if none did. */
export function answerOf(history, operation) {
  if (operation.to === null) return -1;
  return messagesOf(history, operation).findLast((event) => isReceive(history.run, event)) ?? -1;
}

/** How a client came to its answer: from its request on, whatever else the answer had to wait for. */
export function storyOfAnswer(history, answer) {
  const { run } = history;
  const story = storyOf(history, answer);
  const attempt = fieldOf(run, answer, "attempt");
  const request = latest(history, answer, (event) =>
    isSend(run, event) && kindOf(run, event) === "Request" && fieldOf(run, event, "attempt") === attempt);
  const arrival = request < 0 ? -1 : history.arrival[request];
  if (arrival < 0 || story.includes(arrival)) return story;
  return [request, arrival, ...story.filter((event) => event > arrival)];
}
