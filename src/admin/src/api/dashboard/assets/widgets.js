// Elements that several pages use.

import { HIDDEN_TEXT, containsText, h } from "./dom.js";
import { formatNumber, formatTime } from "./format.js";
import { href, setQuery } from "./route.js";

export const PAGE_SIZE = 50;
const MAX_VIP_LINKS = 3;

/** Each tone has its own shape as well as its own colour. The paths fit a 16 by 16 box. */
const ICONS = {
  ok: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13zM5.2 8.2l2 2 3.6-4.2",
  info: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13zM8 7.5V11M8 5v.1",
  warning: "M8 1.8 1.2 13.8h13.6zM8 6.3v3.2M8 11.7v.1",
  critical: "M5.3 1.5 1.5 5.3v5.4l3.8 3.8h5.4l3.8-3.8V5.3l-3.8-3.8zM5.8 5.8l4.4 4.4M10.2 5.8l-4.4 4.4",
  unknown: "M8 1.5a6.5 6.5 0 1 0 0 13 6.5 6.5 0 0 0 0-13zM5.3 8h5.4",
};
const TONE_ORDER = ["critical", "warning", "unknown", "info", "ok"];

/** The tone and label of each value of `health` in the API. */
export const HEALTH = {
  ok: { tone: "ok", label: "Healthy" },
  degraded: { tone: "warning", label: "Degraded" },
  critical: { tone: "critical", label: "Critical" },
};
export const UNKNOWN = { tone: "unknown", label: "Unknown" };

/** Returns a copy of `items` with the worst first. Items of the same tone keep their order. */
export function worstFirst(items, toneOf) {
  return [...items].sort((a, b) => TONE_ORDER.indexOf(toneOf(a)) - TONE_ORDER.indexOf(toneOf(b)));
}

/** Without a `label`, the icon is hidden from screen readers. */
export function icon(tone, label) {
  const role = label ? { role: "img", "aria-label": label } : { "aria-hidden": "true" };
  return h("svg.icon", { class: tone, viewBox: "0 0 16 16", ...role }, h("path", { d: ICONS[tone] }));
}

export function badge({ tone, label }) {
  return h("span.badge", { class: tone }, icon(tone), label);
}

/** The only filled badge. It marks a node that serves a VIP, which keepalived calls MASTER. */
export function servingBadge(text) {
  return h("strong.serving", text);
}

export function callout(tone, text) {
  return h("p.callout", { class: tone }, icon(tone), h("span.message", withCode(text)));
}

/** The daemon puts commands in backticks. */
export function withCode(text) {
  return text.split(/`([^`\n]+)`/).map((part, index) => (index % 2 === 1 ? h("code", part) : part));
}

export function tag(text) {
  return h("span.tag", text);
}

export function note(...content) {
  return h("p.note", ...content);
}

/** `purpose` completes "To ...". */
export function witnessNote({ node }, purpose) {
  return note(`This node, ${node}, is a witness. To ${purpose}, open the dashboard of a director.`);
}

export function timestamp(time) {
  return h("time", { datetime: time, title: time }, formatTime(time));
}

export function vipLink(name) {
  return h("a", { href: href(["vips", name]) }, name);
}

/** "a, b, c and 7 more", with links. */
export function vipLinks(names) {
  const links = names.slice(0, MAX_VIP_LINKS).map((name, index) => [index > 0 && ", ", vipLink(name)]);
  const rest = names.length - MAX_VIP_LINKS;
  return [links, rest > 0 && ` and ${formatNumber(rest)} more`];
}

/** `id` names the section within its page. `controls` appear beside the title. */
export function section(id, title, controls, ...content) {
  const heading = h("div.heading", h("h2", title), h("div.controls", controls));
  const hasHiddenText = containsText(h("div", content).children, HIDDEN_TEXT);
  return h("section.panel", { id, key: id, "aria-label": title }, heading, content, hasHiddenText && revealHelp());
}

function revealHelp() {
  return h(
    "p.note.reveal",
    `${HIDDEN_TEXT} stands for text that can contain secrets, such as the output of a script. To show it, `,
    h("a", { href: href(["configuration"]) }, "send the API token"),
    " and come back, or use the command line on the node.",
  );
}

export function pageTitle(title, ...extras) {
  return h("div.title", h("h1", { tabindex: -1 }, title), ...extras);
}

/** `entries` are `[label, value]` pairs. */
export function facts(entries) {
  return h(
    "dl.facts",
    entries.filter(Boolean).map(([label, value]) => h("div", { key: label }, h("dt", label), h("dd", value))),
  );
}

/**
 * A narrow screen shows each row as a card, in which a cell is labelled with its header. Cells of the classes `bare`
 * and `actions` join the card's title, and those of `line` and `wide` get a line of their own. None of these has a
 * label, nor does an `unlabelled` cell.
 */
export function table(headers, rows, emptyText) {
  if (rows.length === 0) return note(emptyText);

  const columns = headers.filter(Boolean);
  for (const row of rows) {
    for (const [index, cell] of row.children.entries()) {
      if (typeof columns[index] === "string") cell.props["data-label"] = columns[index];
    }
  }

  const head = columns.map((header) => h("th", { scope: "col" }, header));
  return h("div.scroll", h("table", h("thead", h("tr", head)), h("tbody", rows)));
}

/** Calls `show` with the data of `resource`, once it has any. Stale data is marked as such. */
export function whenLoaded({ data, error, isStale, time }, show) {
  const warn = (text) => h("p.note.outdated", icon("warning"), text);
  const failure = error && `Cannot load this data: ${error.message}`;
  if (!data || error?.status === 404) return [error ? warn(failure) : note("Loading…")];

  const age = `Not updated since ${formatTime(time)}.`;
  return [isStale && warn(error ? `${age} ${failure}` : age), show(data)];
}

export function searchBox(query, label) {
  const oninput = (event) => setQuery({ search: event.target.value });
  return h("input", { type: "search", placeholder: label, "aria-label": label, value: query.search ?? "", oninput });
}

/** Whether any of `fields` contains the text of the search box. */
export function matchesSearch(query, fields) {
  return !query.search || fields.join("\n").toLowerCase().includes(query.search.trim().toLowerCase());
}

/** Sets the query parameter `name`. `options` are `[value, label]` pairs. */
export function filterSelect(query, name, label, options) {
  const onchange = (event) => setQuery({ [name]: event.target.value });
  const items = options.map(([value, text]) => h("option", { key: value, value }, text));
  return h("select", { name, "aria-label": label, value: query[name] ?? "", onchange }, items);
}

/** Returns `value` if one of the `options` of a filter has it, and otherwise the empty value, which selects all. */
export function knownOption(value, options) {
  return options.some(([known]) => known === value) ? value : "";
}

/** The index of the first item of the requested page. Each list on a page needs its own query `parameter`. */
export function pageOffset(query, { size = PAGE_SIZE, parameter = "page" } = {}) {
  return Math.max((Number.parseInt(query[parameter], 10) || 1) - 1, 0) * size;
}

/** Calls `show` with the requested page of `items`, and adds the controls. */
export function paged(items, query, show, paging = {}) {
  const { size = PAGE_SIZE } = paging;
  const offset = Math.min(pageOffset(query, paging), Math.max(Math.ceil(items.length / size) - 1, 0) * size);
  return [show(items.slice(offset, offset + size)), pager(offset, items.length, paging)];
}

export function pager(offset, total, { size = PAGE_SIZE, parameter = "page" } = {}) {
  if (offset === 0 && total <= size) return null;
  const [page, pages] = [offset / size + 1, Math.max(Math.ceil(total / size), 1)];
  // A disabled button would lose the keyboard focus.
  const button = (label, target, enabled) => {
    const onclick = () => enabled && setQuery({ [parameter]: target });
    return h("button", { "aria-disabled": String(!enabled), onclick }, label);
  };
  const [first, last] = [offset + 1, offset + size].map((index) => formatNumber(Math.min(index, total)));
  return h(
    "nav.pager",
    { "aria-label": "Pages" },
    h("span", `${first}–${last} of ${formatNumber(total)}`),
    button("Previous", Math.min(page - 1, pages), page > 1),
    button("Next", page + 1, page < pages),
  );
}
