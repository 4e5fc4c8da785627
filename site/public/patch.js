// Shows the lines of code that a planted bug changes. They are read from its patch.

import { make } from "viewer/base.js";

/** @type {Record<string, string>} */
const LINE_ELEMENTS = { "-": "del", "+": "ins", " ": "span" };

/** @param {string} hunk */
function drawHunk(hunk) {
  // A hunk may begin in the middle of a comment, and comments would give the answer away.
  const lines = hunk.split("\n").filter((line) => /^[-+ ] *(?!\/\/)\S/.test(line));
  /** @param {string} line */
  const indent = (line) => line.slice(1).search(/\S/);
  const margin = Math.min(...lines.map(indent));
  const rows = lines.map((line) => {
    const code = line.slice(1).trim();
    const style = `--indent: ${indent(line) - margin}ch`;
    return make(LINE_ELEMENTS[line[0]], { style }, code);
  });
  return make("pre", {}, ...rows);
}

/** @param {string} url The page of a patch, below `source/`. */
export async function drawPatch(url) {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`${url}: HTTP status ${response.status}`);
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  const [, ...files] = (page.querySelector("pre")?.textContent ?? "").split(/^diff --git a\//m);
  const figure = make("figure", { class: "patch" });
  for (const file of files) {
    const [header, ...hunks] = file.split(/^@@.*\n/m);
    figure.append(make("p", {}, header.split(" ")[0]), ...hunks.map(drawHunk));
  }
  if (!figure.querySelector("del")) throw new Error(`${url} removes no line`);
  const addition = figure.querySelector("ins") ? ", and adds the code marked +" : "";
  figure.append(make("figcaption", {}, `The bug removes the code marked −${addition}.`));
  return figure;
}
