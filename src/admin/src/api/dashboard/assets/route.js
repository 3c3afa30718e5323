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
  const { page, name, query } = currentRoute();
  history.replaceState(null, "", href(name ? [page, name] : [page], { ...query, page: null, ...changes }));
  dispatchEvent(new HashChangeEvent("hashchange"));
}

function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}
