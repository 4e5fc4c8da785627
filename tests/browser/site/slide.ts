// Inspects the picture and the text of a lesson, a rule or an exercise.

/** Page script that returns a slide's text, its buttons, and the defects of its layout. */
export function inspectSlide() {
  const all = (selector: string) => [...document.querySelectorAll<HTMLElement>(selector)];
  const defects = all("html, #scene")
    .filter((it) => it.scrollWidth > it.clientWidth)
    .map((it) => `${it.tagName} is too wide`);
  if (all("#picture").length > 0 && all("#scene").some((it) => it.scrollHeight > it.clientHeight)) {
    defects.push("a part of the scene is hidden");
  }
  const labels = all("#picture :is(.label, .member .name)");
  for (const [index, label] of labels.entries()) {
    for (const other of labels.slice(index + 1)) {
      const [a, b] = [label, other].map((it) => it.getBoundingClientRect());
      if (a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom) {
        defects.push(`${label.textContent} overlaps ${other.textContent}`);
      }
    }
  }
  return {
    defects,
    caption: all("#step")[0].innerText,
    scene: all("#scene")[0].innerText,
    controlCount: all("button, input, select").filter((it) => it.checkVisibility()).length,
  };
}
