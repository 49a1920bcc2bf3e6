/**
 * Draws the page from descriptions of its elements, and changes only what differs from the last drawing. So the
 * reader's focus, selection and input stay. Text is set as text and never parsed, whoever wrote it.
 */

/** @typedef {string | number | null | undefined | false | Tag | Child[]} Child */
/** @typedef {Record<string, unknown>} Attributes */

const SVG = "http://www.w3.org/2000/svg";

/** The description of an element. */
class Tag {
  /**
   * @param {string} name
   * @param {Attributes} attributes
   * @param {Child[]} children
   */
  constructor(name, attributes, children) {
    this.name = name;
    this.attributes = attributes;
    this.children = children;
  }
}

/**
 * Describes an element. Attributes beginning with `on` are event handlers. `key` identifies the element among its
 * siblings, so that it moves with its content.
 *
 * @param {string} name
 * @param {Attributes} [attributes]
 * @param {...Child} children
 * @returns {Tag}
 */
export function h(name, attributes = {}, ...children) {
  return new Tag(name, attributes, children);
}

/**
 * What each element was last drawn from.
 *
 * @type {WeakMap<Node, Tag>}
 */
const drawn = new WeakMap();

/**
 * Makes these the children of an element.
 *
 * @param {Element} parent
 * @param {Child[]} children
 */
export function draw(parent, children) {
  // Match the children with the nodes of the last drawing: by key, otherwise by name and order.
  const unused = Map.groupBy(parent.childNodes, (node) => identity(node instanceof Text ? "" : drawn.get(node)));
  const wanted = flat(children).map((child) => ({ child, node: unused.get(identity(child))?.shift() ?? created(parent, child) }));

  // Remove first, so that the remaining nodes need not move, which would take their focus.
  for (const node of [...unused.values()].flat()) node.remove();

  let next = parent.firstChild;
  for (const { child, node } of wanted) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
    if (child instanceof Tag) update(/** @type {Element} */ (node), child);
    else if (node.nodeValue !== child) node.nodeValue = child;
  }
}

/**
 * Returns the children as one list of elements and texts.
 *
 * @param {Child[]} children
 * @returns {(Tag | string)[]}
 */
function flat(children) {
  return children.flatMap((child) => {
    if (Array.isArray(child)) return flat(child);
    if (child instanceof Tag) return [child];
    return child === null || child === undefined || child === false || child === "" ? [] : [String(child)];
  });
}

/**
 * Returns what a node must share with a child to be reused for it.
 *
 * @param {Tag | string | undefined} child undefined for a node that was not drawn here
 * @returns {string}
 */
function identity(child) {
  return child instanceof Tag ? `${child.name} ${child.attributes.key ?? ""}` : `#${typeof child}`;
}

/**
 * @param {Element} parent
 * @param {Tag | string} child
 * @returns {ChildNode}
 */
function created(parent, child) {
  if (!(child instanceof Tag)) return document.createTextNode(child);
  return document.createElementNS(child.name === "svg" ? SVG : parent.namespaceURI, child.name);
}

/**
 * @param {Element} element
 * @param {Tag} tag
 */
function update(element, tag) {
  const before = drawn.get(element)?.attributes ?? {};
  drawn.set(element, tag);
  for (const name of Object.keys(before)) {
    if (!(name in tag.attributes)) set(element, name, undefined);
  }
  for (const [name, value] of Object.entries(tag.attributes)) {
    if (before[name] !== value) set(element, name, value);
  }
  draw(element, tag.children);
}

/**
 * @param {Element} element
 * @param {string} name
 * @param {unknown} value
 */
function set(element, name, value) {
  if (name === "key") return;
  if (name === "style") {
    // The page's security policy forbids the attribute, but not the object.
    /** @type {HTMLElement} */ (element).style.cssText = String(value ?? "");
  } else if (name === "value") {
    // Setting the value that a field already has would move its cursor and clear its undo history.
    const field = /** @type {HTMLInputElement} */ (element);
    if (field.value !== (value ?? "")) field.value = String(value ?? "");
  } else if (name.startsWith("on")) {
    Object.assign(element, { [name]: value ?? null });
  } else if (value === undefined || value === false || value === null) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, value === true ? "" : String(value));
  }
}
