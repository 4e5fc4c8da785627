// The learner's moves in an exercise, as the simulator takes them and as the address holds them.
//
// The address is `exercise.html?lesson=NAME&move=SECONDS+TEXT&move=…&step=N`. It is untrusted.
// The fragment belongs to the viewer.

/** @typedef {import("./types").Move} Move */

/** Keeps an address below the 8 KiB that web servers commonly accept. */
export const MOVE_COUNT_MAX = 200;

/** @param {number} time */
const formatSeconds = (time) => (time / 1e9).toFixed(9).replace(/\.?0+$/, "");

/** @param {string} text */
function parseSeconds(text) {
  if (!/^\d{1,3}(\.\d{1,9})?$/.test(text)) throw new Error(`“${text}” is not a time in seconds`);
  return Math.round(Number(text) * 1e9);
}

/**
 * Returns the moves of an address in time order, and the index of its step. Throws if it is invalid.
 * @param {URLSearchParams} parameters
 */
export function readAddress(parameters) {
  const moves = parameters.getAll("move").map((move) => {
    const [seconds, ...words] = move.split(" ");
    return { time: parseSeconds(seconds), text: words.join(" ") };
  });
  if (moves.length > MOVE_COUNT_MAX) throw new Error(`it has more than ${MOVE_COUNT_MAX} moves`);
  const position = (parseInt(parameters.get("step") ?? "") || 1) - 1;
  return { moves: moves.toSorted((a, b) => a.time - b.time), position };
}

/** @type {(lesson: string, moves?: Move[], position?: number) => string} */
export function formatAddress(lesson, moves = [], position = 0) {
  const parameters = new URLSearchParams({ lesson });
  for (const move of moves) parameters.append("move", `${formatSeconds(move.time)} ${move.text}`);
  if (moves.length > 0) parameters.set("step", String(position + 1));
  return `exercise.html?${parameters}`;
}

/**
 * Stores the address for this tab, so that the lesson leads back to the learner's moves.
 * @type {(lesson: string, address: string) => void}
 */
export function rememberAddress(lesson, address) {
  try {
    sessionStorage.setItem(`exercise ${lesson}`, address);
  } catch {
    // The browser may block storage. Its history still has the address.
  }
}

/** @param {string} lesson */
export function recallAddress(lesson) {
  try {
    return sessionStorage.getItem(`exercise ${lesson}`) ?? formatAddress(lesson);
  } catch {
    return formatAddress(lesson);
  }
}

/** @param {Move} move */
export const isPut = ({ text }) => /^put \d$/.test(text);

/**
 * Returns the items of the command `exercise` for a move.
 * @param {Move} move
 * @returns {{ at: number, fault?: string, put?: number }[]}
 */
export function expandMove(move) {
  const { time: at, text } = move;
  if (isPut(move)) return [{ at, put: Number(text.at(-1)) }];
  const [, verb, one, other] = /^(cut|repair) (\d) (\d)$/.exec(text) ?? [];
  if (!verb) return [{ at, fault: text }];
  const fault = verb === "cut" ? "block" : "unblock";
  return [
    { at, fault: `${fault} s${one} s${other}` },
    { at, fault: `${fault} s${other} s${one}` },
  ];
}

/**
 * Returns the moves after the viewer has rewound the run or injected a fault.
 * @param {Move[]} moves
 * @param {{ now: number, done: string[] }} status The faults in `done` are plan lines.
 * @returns {Move[]}
 */
export function followStatus(moves, { now, done }) {
  const kept = moves.filter(({ time }) => time <= now);
  const knownCount = kept.flatMap(expandMove).filter((item) => item.fault).length;
  const injected = done.slice(knownCount).map((line) => {
    const [, seconds, ...words] = line.split(" ");
    return { time: parseSeconds(seconds.replace(/s$/, "")), text: words.join(" ") };
  });
  return [...kept, ...injected];
}
