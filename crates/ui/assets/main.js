// Connects the tabs to the address's fragment, and starts polling.
//
// The fragment is `#cluster` or `#keys?prefix=…&key=…`, with both parameters in base64.

/** @import { Overview } from "./api.js" */
import { call, messageOf, poll } from "./api.js";
import { health, showCluster } from "./cluster.js";
import { Detail, openEditor } from "./detail.js";
import { byId, field } from "./dom.js";
import { Tree } from "./tree.js";
import { toBytes, toText } from "./text.js";

const { user, isWritable } = await call("session");
const tree = new Tree(byId("tree"), navigate);
let detail = Detail.open(null, isWritable);
/** @type {Overview | null} */
let overview = null;

/** @type {(change: { prefix?: string, key?: string }) => void} */
function navigate({ prefix = tree.root, key = detail.key ?? "" }) {
  const parameters = Object.entries({ prefix, key }).filter(([, bytes]) => bytes);
  const hash = `#keys?${new URLSearchParams(parameters.map(([name, bytes]) => [name, btoa(bytes)]))}`;
  // Typing a prefix must not add one history entry per letter.
  if (document.activeElement === byId("prefix")) history.replaceState(null, "", hash);
  else history.pushState(null, "", hash);
  route();
}

function route() {
  const [tab, query] = location.hash.split("?");
  const shown = tab === "#keys" ? "keys" : "cluster";
  for (const name of ["cluster", "keys"]) {
    byId(name).hidden = name !== shown;
    byId(`tab-${name}`).ariaCurrent = name === shown ? "page" : null;
  }
  if (shown === "cluster") return overview && showCluster(overview);
  byId("tab-keys").setAttribute("href", location.hash);
  const [prefix, key] = ["prefix", "key"].map((name) => {
    try {
      return atob(new URLSearchParams(query).get(name) ?? "");
    } catch {
      return "";
    }
  });
  if (toBytes(field("prefix").value) !== prefix) field("prefix").value = toText(prefix) ?? "";
  tree.show(prefix, key || null);
  if ((key || null) === detail.key) return;
  detail.isClosed = true;
  detail = Detail.open(key || null, isWritable);
  byId("detail").scrollTop = 0;
  // On a narrow screen, the key is below the tree.
  if (key) byId("facts").scrollIntoView({ block: "nearest" });
}

async function refreshCluster() {
  let problem = "";
  try {
    overview = await call("cluster");
    if (!byId("cluster").hidden) showCluster(overview);
  } catch (error) {
    problem = messageOf(error);
  }
  const [kind, text] = overview && !problem ? health(overview) : ["bad", "disconnected"];
  byId("health").className = kind;
  // Screen readers announce every assignment.
  if (byId("health").textContent !== text) byId("health").textContent = text;
  if (byId("problem").textContent !== problem) byId("problem").textContent = problem;
  byId("problem").hidden = !problem;
  document.title = `${text} · kvraft`;
}

byId("session").textContent = [user, isWritable ? "editing enabled" : "keys are read-only"]
  .filter(Boolean)
  .join(" · ");
byId("create").hidden = !isWritable;
byId("create").onclick = () => openEditor(tree.root, null, (key) => navigate({ key }));
byId("theme").onclick = () => {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme
    ? dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
};
let typing = 0;
byId("prefix").oninput = () => {
  clearTimeout(typing);
  typing = window.setTimeout(() => navigate({ prefix: toBytes(field("prefix").value) }), 200);
};
addEventListener("hashchange", route);
route();
void poll(refreshCluster, 0);
void poll(async () => byId("keys").hidden || tree.refresh(overview?.revision ?? 0), 3);
void poll(async () => byId("keys").hidden || detail.refresh(), 1);
