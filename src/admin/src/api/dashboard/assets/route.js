// The URL fragment holds the page and its filters, as in `#/services/web?state=down`, so every view can be linked to.

import { buildUrl } from "./api.js";

/** Returns `{ page, name, query }`. `name` is the VIP, service or revision of a detail page. */
export function currentRoute() {
  const [path, ...query] = location.hash.replace(/^#\/?/, "").split("?");
  const [page, name] = path.split("/").map(decodeSegment);
  return { page, name, query: Object.fromEntries(new URLSearchParams(query.join("?"))) };
}

export function href(segments, query) {
  return `#/${buildUrl(segments, query)}`;
}

/** Changes filters without adding a history entry. Any change other than to `page` returns to the first page. */
export function setQuery(changes) {
  history.replaceState(null, "", hrefWithQuery(changes));
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/** Like `setQuery`, but the browser's Back button undoes the change. */
export function pushQuery(changes) {
  location.hash = hrefWithQuery(changes);
}

function hrefWithQuery(changes) {
  const { page, name, query } = currentRoute();
  return href(name ? [page, name] : [page], { ...query, page: null, ...changes });
}

function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}
