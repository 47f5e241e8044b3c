// Writes to the page. Strangers choose names and influence samples, so text is only ever written through textContent.
// Elements change only if their content does, so that the selection and the keyboard's focus are kept.

export const byId = (id) => document.getElementById(id);

export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

// texts: the new text by the id of each element.
export function setTexts(texts) {
  for (const [id, text] of Object.entries(texts)) setText(byId(id), text);
}

export function setPill(pill, state, text = state) {
  pill.dataset.state = state;
  setText(pill, text);
  return pill;
}

// children: elements, or strings that become text.
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  if (className) element.className = className;
  element.append(...children);
  return element;
}

const drawn = new WeakMap();

// Makes the node `old` equal to `fresh`, and replaces only the parts that differ.
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return;
  const isAlike = old.childNodes.length === fresh.childNodes.length && old.cloneNode().isEqualNode(fresh.cloneNode());
  if (isAlike) [...fresh.childNodes].forEach((child, i) => update(old.childNodes[i], child));
  else old.replaceWith(fresh);
}

// Gives `parent` one child per item. A child is updated only if its item has changed.
export function setChildren(parent, items, makeChild) {
  const keys = items.map((item) => JSON.stringify(item));
  const old = drawn.get(parent) ?? [];
  items.forEach((item, i) => {
    if (i >= old.length) parent.append(makeChild(item, i));
    else if (keys[i] !== old[i]) update(parent.children[i], makeChild(item, i));
  });
  while (parent.children.length > items.length) parent.lastElementChild.remove();
  drawn.set(parent, keys);
}

const PART_TAGS = { words: "span", name: "bdi", command: "code" };

// parts: those of a sentence (node/status/sentences.py).
export const sentence = (parts) => parts.map(({ kind, text }) => make(PART_TAGS[kind], "", text));

export function setSentence(element, parts) {
  setChildren(element, parts, (part) => sentence([part])[0]);
}

// A table cell that carries its column's heading, because a narrow screen hides the headings.
export function labelledCell(heading, ...children) {
  const cell = make("td", "number", ...children);
  cell.dataset.label = heading;
  return cell;
}

// Lets the buttons in `group` choose one value. `onChoice` gets the value of the pressed button.
export function offerChoice(group, onChoice) {
  group.addEventListener("click", (event) => {
    const pressed = event.target.closest("button");
    if (pressed === null) return;
    for (const button of group.children) button.setAttribute("aria-pressed", button === pressed);
    onChoice(pressed.value);
  });
}

// A list that shows its first items, and all of them after a click on `button`. Returns a function that takes the items.
export function shortList(parent, button, numFirst, makeChild) {
  let items = [];
  let isLong = false;
  function show(newItems) {
    items = newItems;
    setChildren(parent, isLong ? items : items.slice(0, numFirst), makeChild);
    button.hidden = items.length <= numFirst;
    setText(button, isLong ? "Show fewer" : `Show ${items.length - numFirst} more`);
  }
  button.addEventListener("click", () => {
    isLong = !isLong;
    show(items);
  });
  return show;
}
