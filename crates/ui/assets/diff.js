// Compares sequences, such as the lines of two values or the words of two lines.

/** Beyond these limits, all between the first and the last difference counts as replaced. */
const EDIT_COUNT_MAX = 1_000;
const STEP_COUNT_MAX = 10_000_000;

/**
 * Items that both sequences share, followed by items that only one has.
 * @typedef {{ same: string[], removed: string[], added: string[] }} Hunk
 */

/** Returns hunks that cover both sequences. Only the last has no change. @type {(before: string[], after: string[], editCountMax?: number) => Hunk[]} */
export function diff(before, after, editCountMax = EDIT_COUNT_MAX) {
  const shorter = Math.min(before.length, after.length);
  let [head, tail] = [0, 0];
  while (head < shorter && before[head] === after[head]) head++;
  while (head + tail < shorter && before.at(-1 - tail) === after.at(-1 - tail)) tail++;
  const [old, now] = [before, after].map((items) => items.slice(head, items.length - tail));
  const runs = [
    [0, 0, head],
    ...sharedRuns(old, now, editCountMax).map(([x, y, length]) => [head + x, head + y, length]),
    [before.length - tail, after.length - tail, tail],
  ];
  const hunks = runs.map(([x, y, length], index) => {
    const [nextX, nextY] = runs[index + 1] ?? [before.length, after.length];
    return {
      same: before.slice(x, x + length),
      removed: before.slice(x + length, nextX),
      added: after.slice(y + length, nextY),
    };
  });
  return old.length + now.length ? hunks : [{ same: before, removed: [], added: [] }];
}

/**
 * Finds the runs of a longest common subsequence, each as its two starts and its length (Myers: "An
 * O(ND) Difference Algorithm and Its Variations", 1986).
 * @type {(old: string[], now: string[], editCountMax: number) => number[][]}
 */
function sharedRuns(old, now, editCountMax) {
  /** @typedef {{ x: number, y: number, length: number, previous?: Path }} Path */
  /** The furthest path on each diagonal x - y. @type {Map<number, Path>} */
  const paths = new Map();
  let stepCount = 0;
  for (let edits = 0; edits <= editCountMax && stepCount < STEP_COUNT_MAX; edits++) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const [left, above] = [paths.get(diagonal - 1), paths.get(diagonal + 1)];
      const isRemoval = left && (!above || left.x >= above.x);
      const previous = isRemoval ? left : above;
      const start = (previous?.x ?? 0) + (isRemoval ? 1 : 0);
      let x = start;
      while (x < old.length && old[x] === now[x - diagonal]) x++;
      stepCount += x - start;
      const path = { x, y: x - diagonal, length: x - start, previous };
      paths.set(diagonal, path);
      if (x < old.length || path.y < now.length) continue;
      const runs = [];
      for (let /** @type {Path | undefined} */ at = path; at; at = at.previous) {
        if (at.length > 0) runs.push([at.x - at.length, at.y - at.length, at.length]);
      }
      return runs.reverse();
    }
  }
  return [];
}
