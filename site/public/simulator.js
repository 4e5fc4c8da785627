// Opens the live page, and keeps the seed, the faults and the requests in its address.

import { byId, make } from "viewer/base.js";
import { read } from "viewer/link.js";
import { navigation, showFailure } from "./frame.js";
import { IS_STATIC_SITE } from "./host.js";
import { SimulatorSocket } from "./socket.js";

/** Enough for over a thousand faults. */
const LINK_LENGTH_MAX = 65536;

/** @param {import("./types").Link} link */
function newRunForm(link) {
  const seed = make("input", {
    type: "text",
    value: link.seed,
    size: 6,
    pattern: "\\d{1,19}",
    required: true,
  });
  const counts = [..."1234567"].map((it) => make("option", { selected: it === link.servers }, it));
  const servers = make("select", {}, ...counts);
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = String(new URLSearchParams({ seed: seed.value, servers: servers.value }));
  };
  return make(
    "form",
    { id: "new-run", onsubmit },
    make("label", {}, "Seed ", seed),
    make("label", {}, "Servers ", servers),
    make("button", {}, "New run"),
    make(
      "span",
      { class: "hint" },
      "This page's link replays your run. ",
      IS_STATIC_SITE
        ? "A saved plan may run differently in kvraft sim, " +
            "because the order of disk writes depends on the pointer width."
        : "",
    ),
  );
}

/** @param {string} fragment */
async function start(fragment) {
  const parameters = new URLSearchParams(fragment.slice(1));
  const link = {
    seed: parameters.get("seed") ?? "1",
    servers: parameters.get("servers") ?? "5",
    faults: parameters.get("faults") ?? "",
    until: parameters.get("until") ?? "",
  };
  const socket = new SimulatorSocket(link);
  // Until the first response, the viewer writes the view of an empty run to the address.
  const run = new URLSearchParams({ ...link, loading: "" });
  Object.assign(globalThis, { liveSocket: socket, linkSuffix: () => `&${run}` });
  byId("live-bar").before(newRunForm(link));
  byId("live-now").textContent = "Loading the simulator…";

  socket.addEventListener("message", async (event) => {
    const { data } = /** @type {MessageEvent} */ (event);
    if (typeof data !== "string") return;
    const { done, requests, now } = JSON.parse(data);
    const faults = [...done, requests].join("\n").trim();
    const hasNewFaults = run.get("faults") !== faults;
    run.delete("loading");
    run.set("faults", faults);
    run.set("until", now);
    // The viewer itself updates the address only when the view rests.
    if (hasNewFaults) (await viewer).writeLink();
  });
  await import("viewer/main.js");
  (await viewer).restore(read(parameters.has("loading") ? "" : fragment));
}

document.querySelector("header")?.prepend(navigation());
// The viewer's own changes of the address cause no event.
addEventListener("hashchange", ({ newURL }) => {
  history.replaceState(null, "", newURL);
  location.reload();
});
// Following this link would replace the run in the address.
document.querySelector(".skip")?.addEventListener("click", (event) => {
  event.preventDefault();
  byId("panel").focus();
});
addEventListener(
  "error",
  ({ error }) => error && showFailure(`This link cannot be shown: ${error}`, "simulator.html"),
);
if (location.hash.length > LINK_LENGTH_MAX) {
  history.replaceState(null, "", location.pathname);
  Object.assign(globalThis, { liveSocket: new EventTarget() });
  showFailure(
    `This link is too long: the limit is ${LINK_LENGTH_MAX} characters.`,
    "simulator.html",
  );
} else {
  start(location.hash).catch((error) =>
    showFailure(`This link cannot be shown: ${error}`, "simulator.html"),
  );
}
