// The keyboard: every key, what it does, and the help that says so.

import { make } from "viewer/base.js";
import { isLive } from "viewer/live.js";

/** Key, name of the action in `app`, what it does. */
export const KEYS = [
  ["?", "help", "show or hide this help"],
  ["v", "nextViolation", "jump to the first violation, then to the next"],
  ["/", "focusSearch", "search: kind:Append node:server1 term:3 key:k2 fate:lost, or any text"],
  ["n", "nextMatch", "next match"],
  ["N", "previousMatch", "previous match"],
  ["o", "toggleOnly", "show only what matches"],
  ["c", "toggleCone", "highlight what happened before and because of the selected event"],
  ["ArrowRight", "nextEvent", "next event"],
  ["ArrowLeft", "previousEvent", "previous event"],
  ["ArrowDown", "nextHere", "next event of the same node"],
  ["ArrowUp", "previousHere", "previous event of the same node"],
  ["m", "nextMoment", "next moment: election, crash, partition, broken rule"],
  ["M", "previousMoment", "previous moment"],
  ["h", "toggleMessages", "all messages, or only as many as can be told apart"],
  ["Enter", "follow", "follow the message: from its send to its arrival, or back"],
  ["w", "zoomIn", "zoom in"],
  ["s", "zoomOut", "zoom out"],
  ["a", "panLeft", "move left"],
  ["d", "panRight", "move right"],
  ["f", "frame", "close up: the selected event and what led to it"],
  ["0", "whole", "see the whole run"],
  ["Home", "firstEvent", "first event"],
  ["End", "lastEvent", "last event"],
  [" ", "play", "play, pause"],
  [".", "faster", "play faster"],
  [",", "slower", "play slower"],
  ["1", "tabEvent", "panel: the selected event"],
  ["2", "tabKey", "panel: the history of a key"],
  ["3", "tabFilter", "panel: what is shown"],
  ["4", "tabLive", "panel: requests and faults of a live run"],
  ["5", "tabMoments", "panel: what happened"],
  ["r", "liveRun", "live: run, pause"],
  ["e", "liveStep", "live: simulate one event"],
  ["E", "liveSkip", "live: simulate ten milliseconds"],
  ["P", "liveSave", "live: save the run as a plan"],
  ["l", "toggleLogs", "show or hide the logs of all servers"],
  ["[", "logsBack", "earlier entries of the logs"],
  ["]", "logsForth", "later entries of the logs"],
  ["t", "toggleTable", "table instead of diagram, for reading line by line"],
  ["x", "otherRun", "the other run, when two are compared"],
  ["p", "partingEvent", "where two runs part"],
  ["k", "theme", "light, dark"],
  ["y", "copyLink", "copy the address of exactly this view"],
  ["Escape", "escape", "close help, leave the search, clear the selection"],
];

const SHOWN = { " ": "space", ArrowRight: "→", ArrowLeft: "←", ArrowDown: "↓", ArrowUp: "↑" };

/** Fields that text is typed into. */
const TEXTS = "input[type=search], input[type=text], textarea";

/** What other controls understand of the keyboard, when somebody has reached them with it. */
const OWN_KEYS = [
  ["a, button, summary, input[type=checkbox]", /^(Enter| )$/],
  ["input[type=range]", /^(Arrow.*|Home|End|Page.*)$/],
  ["select", /^./],
];

/** Handles keys for `app`; those typed into a field are the field's, but for Escape. */
export function listen(app) {
  const actions = new Map(KEYS.map(([key, action]) => [key, action]));
  leaveAfterClicks();
  document.addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const { target, key } = event;
    const isOwn = target.matches(TEXTS) || OWN_KEYS.some(([what, keys]) => target.matches(what) && keys.test(key));
    if (isOwn && key !== "Escape") return;
    const action = actions.get(event.key);
    if (!action) return;
    event.preventDefault();
    app[action]();
  });
}

/**
 * Who uses a mouse means the page with the next key, and not the control that was clicked last.
 * Where Tab goes on is remembered by the browser.
 */
function leaveAfterClicks() {
  let isPointer = false;
  document.addEventListener("pointerdown", () => { isPointer = true; }, true);
  document.addEventListener("keydown", () => { isPointer = false; }, true);
  const leave = ({ target }) => {
    if (isPointer && target.closest("button, select, input") && !target.matches(TEXTS)) {
      document.activeElement?.blur();
    }
  };
  document.addEventListener("click", (event) => { if (!event.target.matches("select")) leave(event); });
  document.addEventListener("change", leave);
}

export function helpList() {
  // Who looks at a run that has ended needs no keys for one that goes on.
  const keys = KEYS.filter(([, action]) => isLive() || !/live/i.test(action));
  return make("dl", { class: "keys" }, ...keys.flatMap(([key, , text]) =>
    [make("dt", {}, make("kbd", {}, SHOWN[key] ?? key)), make("dd", {}, text)]));
}
