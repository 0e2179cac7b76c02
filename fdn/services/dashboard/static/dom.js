// Describes elements as values, and updates the document in place, so that focus and selections survive.
// A string always becomes a text node: no module parses HTML.

const SVG = new Set(["svg", "g", "path"]);
const described = new WeakMap();

/** Spell out the characters that would reverse the rest of a line. */
const inert = (value) =>
  String(value).replace(/[\u202a-\u202e\u2066-\u2069]/g, (it) => `\\u${it.codePointAt(0).toString(16)}`);
const isShown = (value) => value != null && value !== false;
const flatten = (children) => [children].flat(Infinity).filter((child) => isShown(child) && child !== "");

/** Describe an element: h("a.quiet", {href}, "text"). The attribute `key` identifies it among its siblings. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const attributes = children[0]?.constructor === Object ? { ...children.shift() } : {};
  attributes.class = [...classes, attributes.class].filter(Boolean).join(" ") || null;
  return new Description(tag || "div", attributes, flatten(children));
}

class Description {
  constructor(tag, { key = "", ...attributes }, children) {
    Object.assign(this, { tag, attributes, children, identity: `${tag} ${key}` });
  }
}

/** Make the children of `parent` match their descriptions. */
export function update(parent, children) {
  const unused = Map.groupBy(parent.childNodes, (node) => described.get(node)?.identity ?? node.nodeName);
  const nodes = flatten(children).map((child) =>
    child instanceof Description
      ? element(child, unused.get(child.identity)?.shift())
      : text(inert(child), unused.get("#text")?.shift()),
  );
  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function text(data, node = new Text()) {
  if (node.data !== data) node.data = data;
  return node;
}

function element({ tag, identity, attributes, children }, node) {
  node ??= SVG.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  const before = described.get(node)?.attributes ?? {};
  for (const name in { ...before, ...attributes }) {
    const value = attributes[name];
    if (value === before[name]) continue;
    if (name.startsWith("on") || name === "value") node[name] = value ?? "";
    else if (name === "style")
      node.style.cssText = value ?? ""; // the Content-Security-Policy forbids the attribute
    else if (isShown(value)) node.setAttribute(name, name === "title" ? inert(value) : value);
    else node.removeAttribute(name);
  }
  described.set(node, { identity, attributes });
  update(node, children);
  return node;
}

/** Ask `main.js` to draw the page again. */
export const redraw = () => dispatchEvent(new Event("redraw"));
