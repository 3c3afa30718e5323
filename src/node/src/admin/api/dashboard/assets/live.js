// Keeps the data of the current page up to date. It polls, and the event stream makes it poll early.

import { get, nodeTime } from "./api.js";
import { pollingToken, saveToken, stopPollingWithToken } from "./token.js";

const STATUS_URL = "v1/status?servers=false";
const EVENTS_URL = "v1/events";
const POLL_INTERVAL_MS = 2000;
/** Limits the request rate during a burst of events. */
const MIN_POLL_INTERVAL_MS = 500;
/** The status is stale if it has not been replaced this long after the next poll was due. */
const STALE_AFTER_MS = 4000;

/** A URL that is requested repeatedly. After an error, `data` keeps the last successful response. */
class Resource {
  data = null;
  error = null;
  /** The time of `data` on the node's clock. */
  time = 0;
  /** Whether the event stream has reported a change to this resource since it was last requested. */
  isOutdated = true;
  isLoading = false;
  /** The token of the last request. It determines whether the response contains the output of scripts. */
  sentToken = "";

  constructor(url, token = null) {
    this.url = url;
    this.token = token;
  }

  /** A resource with a token of its own is requested only when the user opens or refreshes it. */
  get isPolled() {
    return this.token === null;
  }

  /** Whether this is a list of events that can contain `kind`. */
  listsEvents(kind) {
    const [path, query] = this.url.split("?");
    return path === EVENTS_URL && (!kind || [null, kind].includes(new URLSearchParams(query).get("kind")));
  }

  /** Returns false if an earlier request is still in progress. */
  async load() {
    if (this.isLoading) return false;
    this.isLoading = true;
    this.isOutdated = false;
    this.sentToken = this.token ?? pollingToken();
    try {
      this.data = await get(this.url, this.sentToken);
      // The daemon has accepted the token, so the polls may send it again.
      if (this.token) saveToken(this.token);
      this.error = null;
      this.time = nodeTime();
    } catch (error) {
      this.error = error;
    }
    this.isLoading = false;
    return true;
  }
}

export class LiveData {
  status = new Resource(STATUS_URL);
  /** The resources of the current page, by name. */
  resources = {};
  #onChange;
  #stream = null;
  #timer = null;
  #lastPoll = 0;
  #statusReceived = 0;

  /** `onChange` is called after each response. A hidden tab sends no requests. */
  constructor(onChange) {
    this.#onChange = onChange;
    document.addEventListener("visibilitychange", () => this.poll());
  }

  get isStale() {
    return this.status.error !== null || Date.now() - this.#statusReceived > POLL_INTERVAL_MS + STALE_AFTER_MS;
  }

  /**
   * Selects the resources, by name. A URL is polled, and a `{ url, token }` is requested once per call.
   * With `keepData`, the old response is shown until the new one arrives.
   */
  watch(requests, { keepData }) {
    const entries = Object.entries(requests).map(([name, request]) => {
      const previous = this.resources[name];
      if (previous?.url === request) return [name, previous];
      const resource = typeof request === "string" ? new Resource(request) : new Resource(request.url, request.token);
      if (keepData && previous) Object.assign(resource, { data: previous.data, error: previous.error });
      this.#load(resource);
      return [name, resource];
    });
    this.resources = Object.fromEntries(entries);
  }

  /** Refreshes all data now, and then at regular intervals. */
  poll() {
    clearTimeout(this.#timer);
    if (document.hidden) {
      // Browsers allow only six connections to a server, shared by all tabs. With a token, the stream must stay open,
      // because its end shows that the daemon has stopped.
      if (!pollingToken()) this.#stream?.close();
      return;
    }
    this.#lastPoll = Date.now();
    this.#timer = setTimeout(() => this.poll(), POLL_INTERVAL_MS);
    this.#loadStatus();
    const isStreaming = this.#stream?.readyState === EventSource.OPEN;
    for (const resource of Object.values(this.resources)) {
      resource.isOutdated ||= resource.sentToken !== pollingToken();
      // Event lists can be long, so they are requested only after a change.
      const isCurrent = isStreaming && resource.listsEvents() && !resource.isOutdated && !resource.error;
      if (resource.isPolled && !isCurrent) this.#load(resource);
    }
  }

  async #loadStatus() {
    if (!(await this.status.load())) return;
    if (this.status.error) {
      // If the node has lost power, the stream would appear open forever.
      this.#stream?.close();
      stopPollingWithToken();
    } else {
      this.#statusReceived = Date.now();
      this.#openStream();
    }
    this.#onChange();
  }

  async #load(resource) {
    if (await resource.load()) this.#onChange();
  }

  /** EventSource reconnects by itself, except after an HTTP error. */
  #openStream() {
    if (document.hidden || (this.#stream && this.#stream.readyState !== EventSource.CLOSED)) return;
    this.#stream = new EventSource(`${EVENTS_URL}/stream`);
    this.#stream.onopen = () => this.#handleEvent(null);
    this.#stream.onerror = stopPollingWithToken;
    this.#stream.onmessage = (message) => this.#handleEvent(JSON.parse(message.data).kind);
  }

  /** A `kind` of null stands for the events that may have been missed while the stream was closed. */
  #handleEvent(kind) {
    for (const resource of Object.values(this.resources)) resource.isOutdated ||= resource.listsEvents(kind);
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.poll(), this.#lastPoll + MIN_POLL_INTERVAL_MS - Date.now());
  }
}
