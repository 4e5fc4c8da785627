import { SEND_PUT_NOW, hint, next, solved } from "../goals.js";

/** @type {import("../types").Lesson} */
export default {
  name: "write",
  title: "A write, from request to commit",
  summary: "The leader waits until a majority has the write on disk.",
  runs: {
    *write(start) {
      const request = start.next("Request", { to: "server1", what: "put color = blue" });
      yield {
        event: request,
        arrows: [request.arrow()],
        text: `A client asks the leader to set the key “color” to “blue”. Such a write is called a
          put.`,
      };
      const append = request.next("Append", { node: "server1", to: "server3" });
      const index = append.state().last;
      const logs = [index];
      yield {
        event: append.expect((it) => it.state().durable < index),
        logs,
        text: `Each server keeps a log: a numbered list of commands, whose first entries set up the
          cluster. The leader appends the put as entry ${index}, marked with the current term.`,
      };
      yield {
        event: append,
        logs,
        arrows: append.broadcastArrows(`append entry ${index}`),
        text: `The leader sends the entry to both followers. So far it is only in memory, where a
          power failure would erase it.`,
      };
      const answer = append.next("AppendAnswer", { node: "server2", matched: index });
      yield {
        event: answer.expect((it) => it.state().durable === index),
        logs,
        arrows: [answer.arrow(`stored entry ${index}`)],
        text: `server2 syncs the entry, which means that it waits until its disk has stored it, and
          then acknowledges it. The message to server3 is delayed on a slow link.`,
      };
      const commit = answer.until((it) => it.state("server1").commit === index);
      yield {
        event: commit.expect((it) => it.holders(index, /blue/) === "server1,server2"),
        logs,
        text: `A majority has the new entry on disk, so the leader commits it. Raft guarantees that a
          committed entry is never lost or changed.`,
      };
      const reply = commit.next("Reply", { what: "done" });
      yield {
        event: reply
          .arrival()
          .expect(
            (it) => it.state("server1").applied === index && it.state("server3").last < index,
          ),
        logs,
        arrows: [reply.arrow()],
        text: `The leader applies the put to its data, and responds. server3 still lacks the entry:
          a slow minority does not delay a write.`,
      };
      yield {
        event: reply.until((it) => it.servers(({ applied }) => applied >= index).length === 3),
        logs,
        text: `The followers learn of the commit from the leader, and apply the put too. All servers
          apply the same entries in the same order, so they have the same data.`,
      };
    },
  },
  exercise: {
    question: `Crash one follower, and send a put. Then do the same with the other. When does the
      leader stop committing?`,
    answer: `After the second crash. The leader and one follower are still a majority of three, but
      the leader alone is not. It stores the second put on its disk, but cannot commit it.`,
    servers: 3,
    hasLog: true,
    check(attempt) {
      const { crashed, leader, now } = attempt;
      const oldLeader = crashed.find((name) => now.state(name).role === "leader");
      if (oldLeader) return hint(`${oldLeader} was the leader, not a follower. Restart it.`);
      const objection = attempt.objectToCuts();
      if (objection) return objection;
      if (crashed.length === 0) return next("Crash a follower.");
      const hasFirstPut = attempt
        .find("Reply")
        .filter((it) => it.fields.what === "done")
        .some((it) => it.servers(({ power }) => power === "down").length === 1);
      if (crashed.length === 1) {
        return next(hasFirstPut ? "Now crash the other follower." : "Get a put committed.");
      }
      if (!hasFirstPut) {
        return hint("No put was committed while just one follower was down. Restart one of them.");
      }
      if (attempt.isLeaderStranded()) return SEND_PUT_NOW;
      if (leader) return next("Watch the put in the leader's log.");
      const put = attempt.uncommittedPut();
      if (!put) return hint("The leader stepped down before a put arrived. Restart a follower.");
      return solved(`Two servers committed a put. Alone, ${put.server} has stored “${put.text}”,
        but cannot commit it.`);
    },
  },
  sources: {
    appending: "source/crates/raft/src/follower.rs.html#fn.on_append",
    committing: "source/crates/raft/src/leader.rs.html#fn.advance_commit",
  },
};
