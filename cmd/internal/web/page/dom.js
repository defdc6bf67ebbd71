// Builds elements, and brings the document up to date with as few changes as possible.

const svgTags = new Set(["svg", "path"]);

export const byId = (id) => document.getElementById(id);

/** Returns a new element. Children that are not elements become text, never markup. */
export function h(tag, attributes = {}, ...children) {
  const element = svgTags.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) setAttribute(element, name, value);
  }
  element.append(...toNodes(children));
  return element;
}

/** Makes the content of parent equal to children. Nodes that did not change stay as they are. */
export function render(parent, ...children) {
  const focused = document.activeElement;
  patchChildren(parent, toNodes(children));
  // A row that moves loses the focus.
  if (focused !== document.activeElement && focused?.isConnected) {
    focused.focus({ preventScroll: true });
  }
}

function toNodes(children) {
  return children
    .flat(Infinity)
    .filter((child) => child != null && child !== false && child !== "")
    .map((child) => (child instanceof Node ? child : document.createTextNode(child)));
}

function setAttribute(element, name, value) {
  // The content security policy allows styles only through the object model.
  if (name === "style") element.style.cssText = value;
  else element.setAttribute(name, value);
}

const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ""}`;

function patchChildren(parent, wanted) {
  const existing = Map.groupBy(parent.childNodes, identity);
  const nodes = wanted.map((node) => {
    const old = existing.get(identity(node))?.shift();
    return old ? patch(old, node) : node;
  });
  for (const unused of [...existing.values()].flat()) unused.remove();
  nodes.forEach((node, i) => {
    if (parent.childNodes[i] !== node) parent.insertBefore(node, parent.childNodes[i] ?? null);
  });
}

function patch(old, wanted) {
  if (old instanceof Text) {
    if (old.data !== wanted.data) old.data = wanted.data;
    return old;
  }
  for (const name of old.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  patchChildren(old, [...wanted.childNodes]);
  return old;
}
