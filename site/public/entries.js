// Shortens the text of a log entry for a learner.

const VALUE_LENGTH_MAX = 8;

/** @param {string} recorded The text of an entry in a recording. */
export function describeEntry(recorded) {
  const [, key, value] = /^Put\(([\w/]{1,8}),([^)]*)\)/.exec(recorded) ?? [];
  if (key) {
    return {
      kind: "put",
      text: value.length > VALUE_LENGTH_MAX ? `put ${key}` : `${key} = ${value}`,
    };
  }
  const kind = ["no-op", "members"].find((it) => recorded.startsWith(it)) ?? "other";
  return { kind, text: kind };
}
