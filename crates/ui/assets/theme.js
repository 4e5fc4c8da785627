// Switches between the light and the dark theme, and keeps the choice across reloads.

import { byId } from "./dom.js";

const { dataset } = document.documentElement;

/** Does nothing if the browser blocks the storage. @param {(storage: Storage) => void} use */
function withStorage(use) {
  try {
    use(localStorage);
  } catch (error) {
    if (!(error instanceof DOMException)) throw error;
  }
}

withStorage((storage) => {
  const theme = storage.getItem("theme");
  if (theme) dataset.theme = theme;
});

byId("theme").onclick = () => {
  const isDark = dataset.theme
    ? dataset.theme === "dark"
    : matchMedia("(prefers-color-scheme: dark)").matches;
  const theme = (dataset.theme = isDark ? "light" : "dark");
  withStorage((storage) => storage.setItem("theme", theme));
};
