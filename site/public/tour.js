// Shows the slides of the lesson or rule that the address names. The viewer is behind one button.

import { clamp, make } from "viewer/base.js";
import "viewer/main.js";
import { showDetails } from "./details.js";
import { navigation, showFailure } from "./frame.js";
import { LESSONS } from "./lessons.js";
import { lessonDeck, ruleDeck } from "./slides.js";

/** Keeps “term 2” and “x = 1” on one line. */
const UNBREAKABLE_SPACE = /\s+(?=[\d=])|(?<==)\s+/g;

const parameters = new URLSearchParams(location.search);

class Player {
  #index = 0;
  #wantsDetails = false;
  #scene = make("section", { id: "scene" });
  #text = make("p", { id: "step", "aria-live": "polite" });
  #count = make("output");
  #bar = make("div", { id: "progress" });
  #back = make("button", { onclick: () => this.show(this.#index - 1) }, "Back");
  #next = make("button", { class: "primary", onclick: () => this.show(this.#index + 1) });
  #toggle = make("button", { onclick: () => this.#toggleDetails() });

  /**
   * @param {App} app
   * @param {import("./types").Deck} deck
   */
  constructor(app, deck) {
    this.app = app;
    this.deck = deck;
    const title = make("h1", {}, make("small", {}, `${deck.position} `), deck.title);
    const heading = make("section", { id: "heading" }, navigation(), title, this.#toggle);
    const controls = make("div", { class: "controls" }, this.#back, this.#count, this.#next);
    document.body.prepend(heading, this.#scene);
    document.body.append(make("section", { id: "lesson" }, this.#bar, this.#text, controls));
    window.addEventListener("keydown", (event) => this.#handleKey(event), { capture: true });
  }

  /** @param {number} index */
  show(index) {
    const { slides, exit, sources, title } = this.deck;
    if (index === slides.length) return location.assign(exit.href);
    this.#index = index;
    const { scene, text, moment, action } = slides[index];
    this.#scene.replaceChildren(...scene);
    this.#scene.scrollTop = 0;
    this.#text.textContent = (text ?? "").replace(UNBREAKABLE_SPACE, "\u00a0");
    if (moment?.event.hasBug()) this.#text.prepend(make("mark", {}, "With the bug"), " ");

    this.#back.disabled = index === 0;
    this.#next.textContent = index === slides.length - 1 ? exit.text : (action ?? "Next");
    this.#count.textContent = `Step ${index + 1} of ${slides.length}`;
    this.#bar.style.width = `${(100 * (index + 1)) / slides.length}%`;

    this.#toggle.disabled = !moment;
    this.#toggle.textContent = this.#wantsDetails ? "Hide details" : "Show details";
    const hasDetails = this.#wantsDetails && moment !== undefined;
    document.body.classList.toggle("detailed", hasDetails);
    if (hasDetails) showDetails(this.app, moment, sources);

    document.title = `${title} · kvraft`;
    parameters.set("step", String(index + 1));
    history.replaceState(null, "", `?${parameters}`);
  }

  #toggleDetails() {
    this.#wantsDetails = !this.#wantsDetails;
    this.show(this.#index);
  }

  /** @param {KeyboardEvent} event */
  #handleKey(event) {
    if (document.body.classList.contains("detailed")) return;
    // The hidden viewer must not react to its shortcuts.
    event.stopPropagation();
    if (event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
    if (event.key === "ArrowLeft") this.#back.click();
    if (event.key === "ArrowRight") this.#next.click();
  }
}

async function start() {
  const rule = parameters.get("rule");
  const lesson = parameters.get("lesson") ?? LESSONS[0].name;
  const deck = await (rule === null ? lessonDeck(lesson) : ruleDeck(rule));
  const step = parameters.get("step") ?? "";
  const number = step === "last" ? deck.slides.length : parseInt(step) || 1;
  new Player(await viewer, deck).show(clamp(number, 1, deck.slides.length) - 1);
}

start().catch((error) =>
  showFailure(`This lesson cannot be shown: ${error.message}`, "index.html"),
);
