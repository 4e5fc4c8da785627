// What happens, in words: what each kind of event means, for whoever has not read the code.

import { fieldOf, isReceive, kindOf } from "viewer/decode.js";
import { explainFault } from "viewer/faults.js";
import { shortName } from "viewer/history.js";
import sentences from "viewer/sentences.js";

/**
 * Of each kind what a node does, and what it is good for, from sentences.json. `{to}` is whom a
 * message is for, other names are fields. The first case that applies replaces `says`.
 */
const KINDS = sentences.events;

/** The conditions of cases. crates/trace/src/sentences.rs has the same. */
const CONDITIONS = {
  set: (value) => value !== undefined && value !== "",
  yes: (value) => value === "yes" || value === "true" || value === true,
  one: (value) => value === 1,
  number: (value) => typeof value === "number",
};

/** Fields whose names say little, in words. */
export const FIELDS = sentences.fields;

/** The names of some fields in traces. */
const OF_TRACES = { matched: "MatchIndex", leader: "LeaderId" };

/** An event in a sentence, its arrival in that of its message; null if there are no words for it. */
export function tell(history, event) {
  const { run } = history;
  const sender = isReceive(run, event) ? run.cause[event] : event;
  const { says, cases = [] } = KINDS[kindOf(run, event)] ?? {};
  if (!says) return null;
  const field = (name) => {
    if (name === "to") return history.target[sender] < 0 ? undefined : history.name(history.target[sender]);
    const value = fieldOf(run, event, name) ?? fieldOf(run, event, name[0].toUpperCase() + name.slice(1))
      ?? fieldOf(run, event, OF_TRACES[name]);
    if (name === "what" && kindOf(run, event) === "Fault") return explainFault(value);
    if (name === "leader" && /^\d+$/.test(value)) return shortName(`server${value}`);
    return typeof value === "string" ? shortName(value) : value;
  };
  const text = cases.find((one) => CONDITIONS[one.is](field(one.field)))?.says ?? says;
  const filled = text.replace(/\{(\w+)\}/g, (_, name) => field(name) ?? "another");
  return run.nodes[run.node[sender]].kind === "world" ? filled : `${history.name(run.node[sender])} ${filled}`;
}

/** What a kind of event is good for; undefined if nothing needs to be said. */
export const purposeOf = (kind) => KINDS[kind]?.purpose;
