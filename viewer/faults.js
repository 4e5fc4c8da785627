// Explains the faults whose line in a plan has numbers without units.

/** The normal rate of a clock, in parts per million. */
const RATE_PPM = 1e6;

/** @param {string} target A server's number, or a word such as `leader` or `all`. */
function nameOf(target) {
  if (target === "all") return "every server";
  return /^s?\d+$/.test(target) ? `server${target.replace("s", "")}` : `the ${target}`;
}

/** @type {Record<string, (server: string, ...words: string[]) => string>} */
const SENTENCES = {
  drift: (server, rate) =>
    `set the clock of ${server} to ${(100 * Number(rate)) / RATE_PPM} % of its normal speed`,
  jump: (server, offset) => `shift the wall clock of ${server} by ${offset}`,
  slow: (server, factor) =>
    factor === "1"
      ? `return the disk of ${server} to its normal speed`
      : `make the disk of ${server} ${factor} times as slow`,
  full: (server, bytes) => `leave ${bytes} B free on the disk of ${server}`,
  fuse: (server, number) => `cut the power of ${server} in disk change no. ${number}`,
  ambush: (server, kind, number) => `cut the power of ${server} in ${kind} no. ${number}`,
  "read-error": (server, number) => `fail disk read no. ${number} of ${server}`,
  "write-error": (server, number) => `fail disk write no. ${number} of ${server}`,
  "sync-error": (server, number) => `fail sync no. ${number} of ${server}`,
  "false-clean": (server, number) =>
    `fail sync no. ${number} of ${server}, and mark its pages as written`,
  rot: (server, part) => `flip a bit in the ${part} of ${server}`,
  misdirect: (server, part) => `misdirect a write to the ${part} of ${server}`,
  "lost-write": (server, part) => `lose a synced write to the ${part} of ${server}`,
  misread: (server, part) => `return wrong data for a read of the ${part} of ${server}`,
  "bad-sector": (server, part) => `make a sector in the ${part} of ${server} unreadable`,
  "truncate-journal": (server) => `cut the journal of ${server} short`,
};

/**
 * Returns a fault as an instruction, because the simulator may skip it. Other text is unchanged.
 * @param {string} line
 */
export function explainFault(line) {
  const [name, target, ...words] = line.split(" ");
  const sentence = Object.hasOwn(SENTENCES, name) ? SENTENCES[name] : null;
  if (!sentence || target === undefined) return line;
  return `${sentence(nameOf(target), ...words)} (${line})`;
}
