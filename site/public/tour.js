// Shows the slides of the lesson or rule that the address names. The viewer is behind one button.

import { clamp, make } from "viewer/base.js";
import "viewer/main.js";
import { showDetails } from "./details.js";
import {
  button,
  drawHeading,
  keepTogether,
  onPictureKey,
  setEnabled,
  showFailure,
} from "./frame.js";
import { LESSONS } from "./lessons.js";
import { lessonDeck, ruleDeck } from "./slides.js";

const parameters = new URLSearchParams(location.search);

class Player {
  #index = 0;
  #wantsDetails = false;
  #scene = make("section", { id: "scene" });
  #text = make("p", { id: "step", "aria-live": "polite" });
  #count = make("output");
  #bar = make("div", { id: "progress" });
  #back = button("Back", () => this.show(this.#index - 1));
  #next = button("Next", () => this.show(this.#index + 1), "primary");
  #toggle = button("Show details", () => this.#toggleDetails());

  /**
   * @param {App} app
   * @param {import("./types").Deck} deck
   */
  constructor(app, deck) {
    this.app = app;
    this.deck = deck;
    const heading = drawHeading(deck.position, deck.title, this.#toggle);
    const controls = make("div", { class: "controls" }, this.#back, this.#count, this.#next);
    document.body.prepend(heading, this.#scene);
    document.body.append(make("section", { id: "lesson" }, this.#bar, this.#text, controls));
    onPictureKey(({ key }) => {
      if (key === "ArrowLeft") this.#back.click();
      if (key === "ArrowRight") this.#next.click();
    });
  }

  /** @param {number} index */
  show(index) {
    const { slides, exit, sources, title } = this.deck;
    if (index === slides.length) return location.assign(exit.href);
    this.#index = index;
    const { scene, text, moment, action } = slides[index];
    this.#scene.replaceChildren(...scene);
    this.#scene.scrollTop = 0;
    this.#text.textContent = keepTogether(text ?? "");
    if (moment?.event.hasBug()) this.#text.prepend(make("mark", {}, "With the bug"), " ");

    setEnabled(this.#back, index > 0);
    this.#next.textContent = index === slides.length - 1 ? exit.text : (action ?? "Next");
    this.#count.textContent = `Step ${index + 1} of ${slides.length}`;
    this.#bar.style.width = `${(100 * (index + 1)) / slides.length}%`;

    setEnabled(this.#toggle, moment !== undefined);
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
