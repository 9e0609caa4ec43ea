// Elements and formats. Data enters the page only as text nodes; the CSP (Trusted Types) forbids assigning HTML.

export const byId = (id) => document.getElementById(id);

const toNodes = (children) =>
  children.flat(Infinity).filter((child) => child || child === 0).map((child) => (child instanceof Node ? child : new Text(child)));

/** Create an element from "tag.class", optional attributes, and children. Empty children are skipped. */
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  if (classes.length) element.className = classes.join(" ");
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) if (value !== false) element.setAttribute(name, value);
  }
  element.append(...toNodes(children));
  return element;
}

/** Give `parent` these children with few changes, so that the focus and a selection survive a refresh. */
export function patch(parent, ...children) {
  const wanted = toNodes(children);
  const present = [...parent.childNodes];
  wanted.forEach((node, i) => {
    const old = present[i];
    if (old?.open && old.textContent === node.textContent) return; // an unfolded statement stays open
    if (!old) parent.append(node);
    else if (old.isEqualNode(node)) return;
    else if (old.cloneNode().isEqualNode(node.cloneNode())) patch(old, ...node.childNodes);
    else old.replaceWith(node);
  });
  present.slice(wanted.length).forEach((node) => node.remove());
}

const SYMBOLS = { good: "✓", warn: "!", bad: "✕", idle: "–" };
export const icon = (tone) => el(`span.icon.${tone}`, { "aria-hidden": "true", "data-symbol": SYMBOLS[tone] });
export const badge = (tone, text) => el(`span.badge.${tone}`, icon(tone), text);

/** Capitalize a message unless it begins with a name, and show its backquoted parts as code. */
export const prose = (text) =>
  (text ?? "").replace(/^[a-z]+(?= )/, (word) => (word === "etcd" ? word : word[0].toUpperCase() + word.slice(1)))
    .split(/`([^`]+)`/).map((part, i) => (i % 2 ? el("code", part) : part));

const FOLDED_LENGTH = 100;
/** Show a statement. A long one is folded until it is clicked. */
export const sql = (text) =>
  text.length <= FOLDED_LENGTH ? el("code.sql", text)
    : el("details.folded", el("summary", el("code.sql", text.slice(0, FOLDED_LENGTH), el("span.rest", text.slice(FOLDED_LENGTH)))));

export const number = (value, digits = 0) => value.toLocaleString("en-US", { maximumFractionDigits: digits });
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

const scaled = (units) => (value) => {
  if (value == null) return "–";
  const [size, unit] = units.findLast(([size]) => value >= size) ?? units[0];
  return `${number(value / size, value / size < 1 ? 2 : value / size < 10 ? 1 : 0)} ${unit}`.trim();
};
export const bytes = scaled([[1, "B"], [2 ** 10, "KiB"], [2 ** 20, "MiB"], [2 ** 30, "GiB"], [2 ** 40, "TiB"]]);
export const duration = scaled([[1, "ms"], [1e3, "s"], [6e4, "min"], [36e5, "h"], [864e5, "d"]]);
export const age = (ms) => `${duration(Math.max(1, Math.ceil(ms / 1000)) * 1000)} old`;
export const rate = (value) => (value == null ? "–" : `${number(value, value < 10 ? 1 : 0)}/s`);
export const clock = (ms) => new Date(ms).toISOString().slice(11, 19);
export const timestamp = (ms) => `${new Date(ms).toISOString().slice(0, 10)} ${clock(ms)} UTC`;
