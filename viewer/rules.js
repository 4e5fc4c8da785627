// What each rule demands, by the name of its check: those of `kvraft sim`, and of `kvraft trace`.

export const RULES = {
  // Elections.
  "one-leader-per-term": "In a term at most one server leads. Two leaders could commit different entries at the same place.",
  "one-vote-per-term": "A server votes for one candidate in a term, even if it crashes in between.",
  "elected-by-quorum": "Only the votes of a majority of the members make a leader.",
  "removed-never-leads": "A server that knows that it has no vote any more never leads again.",
  "elections-are-rare": "While nothing goes wrong, there are hardly any elections.",
  "hint-deposes-nobody": "A hint of the coordinator never deposes a healthy leader.",
  // Commitment.
  "committed-is-durable": "What is committed is on the disks of a majority of the members.",
  "commits-own-term": "A leader commits by counting copies of entries of its own term only.",
  "leader-completeness": "A leader's log has everything that was committed before.",
  "committed-never-changes": "What is committed at an index is the same on every server, forever.",
  "logs-keep-syncing": "Followers that the leader can reach keep up with it.",
  // Disks.
  "promise-is-durable": "A server promises only what it has on disk.",
  "synced-survives": "What was synced is there after a crash.",
  "recovery": "A server's data can be opened again after a crash.",
  "lost-disk-is-silent": "A server that has lost its data does not speak as if it still had it.",
  "damage-is-caught": "A damaged message is recognised.",
  // Members.
  "members-when-appended": "New members count from the moment at which their entry is in the log.",
  "one-change-at-a-time": "Members change again only when the last change is committed.",
  "configurations-overlap": "Any majority of the old members and any of the new have a server in common.",
  "change-after-own-commit": "A new leader commits an entry of its own term before it changes members.",
  "change-is-asked-for": "Members change once, as somebody has asked, and not if that was refused.",
  "ids-never-reused": "The id of a removed member is never given to another.",
  // State.
  "state-is-replayed": "A server's data is what its log makes of an empty store.",
  "versions-are-supported": "The cluster's version rises only when every member knows the next one.",
  "backup-is-whole": "A restored backup has everything up to its last entry.",
  // What clients see.
  "linearizable": "All answers are those of a single store that does one operation after another.",
  "linearizable-search": "All answers are those of a single store that does one operation after another.",
  "rights-hold": "Everybody may do what they have the right to, and nothing else.",
  "exactly-once": "An operation takes effect once, however often it is sent.",
  "failed-is-honest": "What is said to have failed has no effect.",
  "watch-is-complete": "A watcher hears of every change once, and in order.",
  "lease-lives-its-time": "A lease never ends before the time promised to its holder, even if the leader changes.",
  // Progress and bounds.
  "progress": "A majority that can talk serves its clients, whatever is wrong with the others.",
  "convergence": "When the faults have ended, all servers agree, and every client is served.",
  "run-ends": "A run ends within the events and the time that it is given.",
  "queues-are-bounded": "What waits in a server stays within its bounds.",
  "room-is-used": "A write is refused for want of room only if there is none.",
  "nothing-leaks": "When all is done, nothing waits in a server or lies about on its disk.",
  "no-panic": "No server panics.",
  "plan-is-sound": "What the plan asks for can be done.",
  // Of traces.
  "term-monotonic": "A server's term never goes back.",
  "commit-monotonic": "What a leader has committed stays committed.",
  "commit-needs-majority": "A leader commits an entry only after a majority has answered that it has it.",
  "log-matching": "Entries of the same index and term are the same everywhere, and so is all before them.",
  "result-after-commit": "A client is told the result of an operation only after it was committed.",
  "committed-once": "A put takes effect once, however often it is tried.",
  "read-of-a-put": "A value that is read was put before.",
  "token-was-sent": "What is received was sent before.",
};
