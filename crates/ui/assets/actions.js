// Buttons that send a request.

import { button } from "./dom.js";

/** Whether a click continues a double click. Its first click may have changed the button. @param {MouseEvent} event */
export const isRepeated = (event) => event.detail > 1;

/** A group of buttons, which are all disabled while one of them acts. */
export class Actions {
  isRunning = false;

  /** @param {() => void} redraw */
  constructor(redraw) {
    this.redraw = redraw;
  }

  /** @type {(label: string, act: () => Promise<unknown>, isEnabled?: boolean) => Element} */
  button(label, act, isEnabled = true) {
    const disabled = this.isRunning || !isEnabled;
    return button(label, (event) => isRepeated(event) || this.run(act), { disabled });
  }

  /** @param {() => Promise<unknown>} act */
  async run(act) {
    if (this.isRunning) return;
    this.isRunning = true;
    this.redraw();
    try {
      await act();
    } finally {
      this.isRunning = false;
      this.redraw();
    }
  }
}
