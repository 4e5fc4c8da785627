// Connects the tabs to the address's fragment, and starts polling.
//
// The fragment is `#cluster`, or `#keys?prefix=…&key=…` with the parts of a `Place` in base64.

/** @import { Navigate, Overview, Place } from "./api.js" */
import { NOWHERE, call, messageOf, poll } from "./api.js";
import { health, showCluster } from "./cluster.js";
import { Detail } from "./detail.js";
import { button, byId, field, hint, render } from "./dom.js";
import { closeEditor, openEditor } from "./editor.js";
import { showRange } from "./grants.js";
import { Search } from "./search.js";
import { Tree } from "./tree.js";
import { toBytes, toText } from "./text.js";
import "./theme.js";

const { user, isWritable } = await call("session");
let place = NOWHERE;
let detail = new Detail("", isWritable);
/** @type {Overview | null} */
let overview = null;
/** The timer that applies what the user is typing, or 0. */
let typing = 0;

/** @type {Navigate} */
const navigate = (change) => {
  const target = { ...place, ...change };
  if (target.key !== place.key && !closeEditor()) return;
  const parameters = Object.entries(target).filter(([, bytes]) => bytes);
  const hash = `#keys?${new URLSearchParams(parameters.map(([name, bytes]) => [name, btoa(bytes)]))}`;
  // A slow save can end while the user is on the other tab.
  if (byId("keys").hidden) return byId("tab-keys").setAttribute("href", hash);
  // Typing must not add one history entry per letter.
  if (document.activeElement?.matches("#prefix, #find")) history.replaceState(null, "", hash);
  else history.pushState(null, "", hash);
  route();
};

const tree = new Tree(byId("tree"), navigate);
const search = new Search(byId("matches"), navigate);

/** @type {(query: string) => Place} */
function parsePlace(query) {
  const [prefix, find, key, start, end] = ["prefix", "find", "key", "start", "end"].map((name) => {
    try {
      return atob(new URLSearchParams(query).get(name) ?? "");
    } catch {
      return "";
    }
  });
  return { prefix, find, key, start, end };
}

function route() {
  const [tab, query] = location.hash.split("?");
  const shown = tab === "#keys" ? "keys" : "cluster";
  for (const name of ["cluster", "keys"]) {
    byId(name).hidden = name !== shown;
    byId(`tab-${name}`).ariaCurrent = name === shown ? "page" : null;
  }
  if (shown === "cluster") return overview && showCluster(overview);
  const target = parsePlace(query);
  // The address can also change without `navigate`, as with the browser's back button.
  if (target.key !== place.key && !closeEditor()) {
    return history.replaceState(null, "", byId("tab-keys").getAttribute("href"));
  }
  byId("tab-keys").setAttribute("href", location.hash);
  place = target;
  showPlace();
}

function showPlace() {
  const { prefix, find, key, start, end } = place;
  for (const [name, bytes] of Object.entries({ prefix, find })) {
    if (!typing && toBytes(field(name).value) !== bytes) field(name).value = toText(bytes) ?? "";
  }
  byId("range").hidden = end === "";
  render(
    byId("range"),
    hint("Only keys ", ...showRange(start, end)),
    button("All keys", () => navigate({ start: "", end: "" })),
  );
  byId("tree").hidden = find !== "";
  byId("matches").hidden = find === "";
  search.show(place);
  tree.show(place);
  if (key === detail.key) return;
  detail.isClosed = true;
  detail = new Detail(key, isWritable);
  byId("detail").scrollTop = 0;
  // On a narrow screen, the key is below the tree.
  if (key) byId("facts").scrollIntoView({ block: "nearest" });
}

function applyTyped() {
  clearTimeout(typing);
  typing = 0;
  const [prefix, find] = ["prefix", "find"].map((name) => toBytes(field(name).value));
  navigate({ prefix, find });
}

async function refreshCluster() {
  let problem = "";
  try {
    overview = await call("cluster");
    if (!byId("cluster").hidden) showCluster(overview);
  } catch (error) {
    problem = `${messageOf(error)} The data below is stale.`;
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
byId("create").onclick = () => openEditor(place.prefix, null, (key) => navigate({ key }));
byId("prefix").oninput = byId("find").oninput = () => {
  clearTimeout(typing);
  typing = window.setTimeout(applyTyped, 200);
};
byId("prefix").onkeydown = byId("find").onkeydown = ({ key, repeat }) => {
  if (key !== "Enter" || repeat) return;
  const { run } = search;
  if (typing) applyTyped();
  if (search.run === run) void search.start(null);
};
addEventListener("hashchange", route);
route();
void poll(refreshCluster, 0);
void poll(async () => byId("keys").hidden || (place.find ? search : tree).refresh(), 3);
void poll(async () => byId("keys").hidden || detail.refresh(), 1);
// Data gets old while a request waits, and no response then causes a redraw.
void poll(async () => {
  if (byId("keys").hidden) return;
  (place.find ? search : tree).render();
  detail.renderFacts();
}, 0);
