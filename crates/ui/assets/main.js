// Connects the tabs to the address's fragment, and starts polling.
//
// The fragment is `#cluster` or `#keys?prefix=…&find=…&key=…`, with all parameters in base64.

/** @import { Overview } from "./api.js" */
import { call, messageOf, poll } from "./api.js";
import { health, showCluster } from "./cluster.js";
import { Detail } from "./detail.js";
import { byId, field } from "./dom.js";
import { closeEditor, openEditor } from "./editor.js";
import { Search } from "./search.js";
import { Tree } from "./tree.js";
import { toBytes, toText } from "./text.js";

const { user, isWritable } = await call("session");
const tree = new Tree(byId("tree"), navigate);
const search = new Search(byId("matches"), navigate);
let detail = Detail.open(null, isWritable);
/** @type {Overview | null} */
let overview = null;

/** @type {(change: { prefix?: string, find?: string, key?: string }) => void} */
function navigate({ prefix = tree.root, find = search.text, key = detail.key ?? "" }) {
  if (key !== (detail.key ?? "") && !closeEditor()) return;
  const parameters = Object.entries({ prefix, find, key }).filter(([, bytes]) => bytes);
  const hash = `#keys?${new URLSearchParams(parameters.map(([name, bytes]) => [name, btoa(bytes)]))}`;
  // Typing must not add one history entry per letter.
  if (document.activeElement?.matches("#prefix, #find")) history.replaceState(null, "", hash);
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
  const [prefix, find, key] = ["prefix", "find", "key"].map((name) => {
    try {
      return atob(new URLSearchParams(query).get(name) ?? "");
    } catch {
      return "";
    }
  });
  // The address can also change without `navigate`, as with the browser's back button.
  if ((key || null) !== detail.key && !closeEditor()) {
    return history.replaceState(null, "", byId("tab-keys").getAttribute("href"));
  }
  byId("tab-keys").setAttribute("href", location.hash);
  for (const [name, bytes] of Object.entries({ prefix, find })) {
    if (toBytes(field(name).value) !== bytes) field(name).value = toText(bytes) ?? "";
  }
  byId("tree").hidden = find !== "";
  byId("matches").hidden = find === "";
  search.show(prefix, find, key || null);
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
byId("prefix").oninput = byId("find").oninput = () => {
  clearTimeout(typing);
  const [prefix, find] = ["prefix", "find"].map((name) => toBytes(field(name).value));
  typing = window.setTimeout(() => navigate({ prefix, find }), 200);
};
addEventListener("hashchange", route);
route();
void poll(refreshCluster, 0);
void poll(
  async () => byId("keys").hidden || search.text || tree.refresh(overview?.revision ?? 0),
  3,
);
void poll(async () => byId("keys").hidden || detail.refresh(), 1);
