// Lists the lessons on the front page.

import { IS_STATIC_SITE } from "./host.js";
import { LESSONS } from "./lessons.js";

if (IS_STATIC_SITE) document.querySelector("#manual")?.removeAttribute("hidden");

for (const { name, title, summary } of LESSONS) {
  const [item, link] = [document.createElement("li"), document.createElement("a")];
  link.href = `tour.html?lesson=${name}`;
  link.textContent = title;
  item.append(link, summary);
  document.querySelector("#lessons")?.append(item);
}
