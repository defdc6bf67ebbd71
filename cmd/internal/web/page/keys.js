// Keyboard shortcuts.

import { byId } from "./dom.js";
import { go, hashOf, route, views } from "./route.js";

function focusSearch() {
  if (route().view === "overview") go(hashOf({ view: "volumes" }));
  const input = byId(`view-${route().view}`).querySelector("input");
  input.focus();
  input.select();
}

/** Moves the focus from the search box or a row to its neighbour. */
function step(from, distance) {
  const stops = [...byId(`view-${route().view}`).querySelectorAll("input, a.name")];
  if (!stops.includes(from)) return false;
  stops[stops.indexOf(from) + distance]?.focus();
  return true;
}

/** Acts on a key, and reports whether it was a shortcut. */
function press(key, target) {
  const typing = target instanceof HTMLInputElement;
  const view = views[Number(key) - 1];
  if (key === "ArrowDown" || key === "ArrowUp") return step(target, key === "ArrowDown" ? 1 : -1);
  if (typing && key === "Escape" && target.value === "") target.blur();
  else if (typing && key === "Escape") {
    target.value = "";
    target.dispatchEvent(new Event("input"));
  } else if (!typing && key === "/") focusSearch();
  else if (!typing && view) go(hashOf({ view }));
  else return false;
  return true;
}

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing || byId("volume").open) return;
  if (press(event.key, event.target)) event.preventDefault();
});
