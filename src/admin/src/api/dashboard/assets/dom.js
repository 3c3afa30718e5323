// Describes elements as plain objects, and updates the document to match.
//
// Elements that remain are changed in place, which preserves focus, scroll position and selection.
// Strings only ever become text nodes or attribute values, so data cannot inject markup.

const SVG_NAMESPACE = "http://www.w3.org/2000/svg";
const CONTROLS = "a, button, input, select";
/** Stands for private text, which the daemon omits unless the request has the API token. */
export const HIDDEN_TEXT = "[hidden]";
/** The description from which each node was last rendered. */
const rendered = new WeakMap();

/**
 * Describes an element, as in `h("a.button", { href }, "Open")`.
 *
 * `props` is optional and holds attributes, `on*` handlers, `value`, `style` (an object) and `key`, which identifies
 * an item in a list. Children are descriptions, strings, numbers or arrays. Null, undefined and false are skipped.
 */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const hasProps = children[0]?.constructor === Object && !children[0].tag;
  const { key, ...props } = hasProps ? children.shift() : {};
  props.class = [...classes, props.class].filter(Boolean).join(" ") || null;
  return { tag, key, props, children: flatten(children) };
}

/** Whether any text in `children` or their descendants contains `phrase`. */
export function containsText(children, phrase) {
  return children.some((child) => child.text?.includes(phrase) || containsText(child.children ?? [], phrase));
}

/** Makes `children` the content of `parent`. */
export function render(parent, ...children) {
  const restoreFocus = rememberFocus();
  updateChildren(parent, flatten(children));
  // An element loses the focus when it is removed, or moved within its list.
  if (document.activeElement === document.body) restoreFocus();
}

/** Returns a function that focuses the element that has the focus now, or the nearest control if it is gone. */
export function rememberFocus() {
  const focused = document.activeElement;
  const ancestors = [];
  for (let element = focused?.parentElement; element; element = element.parentElement) ancestors.push(element);

  return () => {
    const container = () => ancestors.find((element) => element.isConnected && element.querySelector(CONTROLS));
    const target = focused?.isConnected ? focused : container()?.querySelector(CONTROLS);
    target?.focus({ preventScroll: true });
  };
}

/** Skipped children keep their position, so that a child that appears does not change the identity of its siblings. */
function flatten(children, path = "") {
  return children.flatMap((child, index) => {
    if (child === null || child === undefined || child === false) return [];
    if (Array.isArray(child)) return flatten(child, `${path}${index}/`);
    if (!child.tag) return [{ id: `${path}${index}`, text: removeMarks(String(child)) }];
    return [{ ...child, id: `${path}${child.key ?? index} ${child.tag}` }];
  });
}

/** Removes the brackets with which the API marks private text. */
function removeMarks(text) {
  return text.replaceAll("⟦hidden⟧", HIDDEN_TEXT).replaceAll(/[⟦⟧]/g, "");
}

function updateChildren(parent, children) {
  const ids = new Set(children.map((child) => child.id));
  const reusable = new Map();
  for (const node of [...parent.childNodes]) {
    const id = rendered.get(node)?.id;
    if (ids.has(id) && !reusable.has(id)) reusable.set(id, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const child of children) {
    const node = reusable.get(child.id) ?? createNode(parent, child);
    reusable.delete(child.id);
    if (node === next) next = node.nextSibling;
    else parent.insertBefore(node, next);
    updateNode(node, child);
  }
}

function createNode(parent, { tag }) {
  if (!tag) return document.createTextNode("");
  return document.createElementNS(tag === "svg" ? SVG_NAMESPACE : parent.namespaceURI, tag);
}

function updateNode(node, description) {
  const previous = rendered.get(node)?.props ?? {};
  rendered.set(node, description);
  if (!description.tag) {
    if (node.data !== description.text) node.data = description.text;
    return;
  }
  // The options of a <select> must exist before its value is set.
  updateChildren(node, description.children);
  for (const name of Object.keys({ ...previous, ...description.props })) {
    const value = description.props[name];
    if (name === "value" ? node.value !== String(value) : previous[name] !== value) setProp(node, name, value);
  }
}

function setProp(element, name, value) {
  if (name === "value" || name.startsWith("on")) element[name] = value ?? null;
  // The Content-Security-Policy forbids the style attribute.
  else if (name === "style") Object.assign(element.style, value);
  else if (value === null || value === undefined || value === false) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : removeMarks(String(value)));
}
