// The rules of "Break Raft yourself": elections, the log, reads, snapshots and membership.

import syncFirst from "./rules/append-acknowledged-before-fsync.js";
import commitOwnTerm from "./rules/commit-old-term-by-counting.js";
import compareLogs from "./rules/election-ignores-logs.js";
import truncateAtConflict from "./rules/late-append-cuts-the-log.js";
import matchPrevious from "./rules/previous-term-not-compared.js";
import confirmReads from "./rules/read-without-quorum.js";
import snapshotSessions from "./rules/sessions-not-in-the-checkpoint.js";
import ignoreOldTerms from "./rules/stale-vote-counted.js";
import jointMajorities from "./rules/swap-is-not-joint.js";
import persistVote from "./rules/vote-forgotten-at-restart.js";

export const RULES = [
  persistVote,
  compareLogs,
  ignoreOldTerms,
  matchPrevious,
  truncateAtConflict,
  syncFirst,
  commitOwnTerm,
  confirmReads,
  snapshotSessions,
  jointMajorities,
];
