// Lists the lessons on the front page, and the rules on the page "Break Raft yourself".

import { IS_STATIC_SITE } from "./host.js";
import { LESSONS } from "./lessons.js";
import { RULES } from "./rules.js";

if (IS_STATIC_SITE) document.querySelector("#manual")?.removeAttribute("hidden");

for (const [kind, chapters] of Object.entries({ lesson: LESSONS, rule: RULES })) {
  for (const { name, title, summary } of chapters) {
    const link = document.createElement("a");
    link.href = `tour.html?${kind}=${name}`;
    link.textContent = title;
    const item = document.createElement("li");
    item.append(link, summary);
    document.querySelector(`#${kind}s`)?.append(item);
  }
}
