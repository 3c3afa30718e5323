// Keeps the data of the current page up to date, also in a hidden tab, whose title shows the health.
//
// All data is polled. The event stream only makes a poll start early, because a proxy can delay or drop it.

import { POLL_INTERVAL_MS, Resource } from "./resource.js";
import { EventStream } from "./stream.js";
import { onTokenSaved } from "./token.js";

/** @import { Status } from "./placement.js" */
/** @import { ResourceOptions } from "./resource.js" */

const STATUS_URL = "v1/status?servers=false";
/** Limits the request rate during a burst of events. */
const MIN_POLL_INTERVAL_MS = 500;
/** Makes a timer expire after its deadline rather than at it. */
const TIMER_MARGIN_MS = 100;

export class LiveData {
  /** @type {Resource<Status>} */
  status = new Resource({ url: STATUS_URL });
  /**
   * The resources of the current page, by name.
   * @type {Record<string, Resource<unknown>>}
   */
  resources = {};
  #onChange;
  #stream = new EventStream(() => this.#schedulePoll(MIN_POLL_INTERVAL_MS));
  /** @type {number | undefined} */
  #pollTimer;
  /** @type {number | undefined} */
  #staleTimer;
  #lastPoll = 0;
  /** The time between the last poll and the scheduled one. */
  #interval = Infinity;

  /**
   * `onChange` is called after each response, and when the status becomes stale.
   * @param {() => void} onChange
   */
  constructor(onChange) {
    this.#onChange = onChange;
    onTokenSaved(() => this.poll());
    document.addEventListener("visibilitychange", () => this.poll());
    document.addEventListener("freeze", () => this.#suspend());
    document.addEventListener("resume", () => this.poll());
    addEventListener("pagehide", () => this.#stream.close());
  }

  /**
   * Selects the resources, by name. A request is a URL, or the options of a Resource. A request with a token is sent
   * again by each call. With `keepData`, the old response is shown until the new one arrives.
   * @param {Record<string, string | ResourceOptions>} requests
   * @param {{ keepData: boolean }} options
   */
  watch(requests, { keepData }) {
    const entries = Object.entries(requests).map(([name, request]) => {
      const resource = new Resource(typeof request === "string" ? { url: request } : request);
      const previous = this.resources[name];
      if (previous?.url === resource.url && resource.token === null) return [name, previous];

      if (keepData && previous) resource.inherit(previous);
      resource.load().then(this.#onChange);
      return [name, resource];
    });
    this.resources = Object.fromEntries(entries);
  }

  /** Refreshes all data now, and then at regular intervals. */
  poll() {
    clearTimeout(this.#pollTimer);
    this.#interval = Infinity;
    this.#lastPoll = Date.now();
    this.#stream.update();

    this.#pollStatus();
    for (const resource of Object.values(this.resources)) {
      resource.poll().then((wasRequested) => wasRequested && this.#onChange());
    }
  }

  /** Sets its timers after the response: in a hidden tab, Chromium delays a timer that another one sets by a minute. */
  async #pollStatus() {
    if (!(await this.status.poll())) return;

    this.#schedulePoll(POLL_INTERVAL_MS);
    if (this.status.error) {
      // If the node has lost power, the stream would appear open forever.
      this.#stream.close();
    } else {
      clearTimeout(this.#staleTimer);
      this.#staleTimer = setTimeout(this.#onChange, this.status.remainingMs + TIMER_MARGIN_MS);
    }
    this.#onChange();
  }

  /**
   * Polls `interval` milliseconds after the last poll, unless an earlier one is scheduled.
   * @param {number} interval
   */
  #schedulePoll(interval) {
    if (interval >= this.#interval) return;

    this.#interval = interval;
    clearTimeout(this.#pollTimer);
    // The browser's clock can be set back.
    const elapsed = Math.max(Date.now() - this.#lastPoll, 0);
    this.#pollTimer = setTimeout(() => this.poll(), interval - elapsed);
  }

  /** The browser is about to stop the scripts of this tab, so its title would no longer follow the health. */
  #suspend() {
    this.#stream.close();
    this.status.error = new Error("the browser has suspended this tab");
    this.#onChange();
  }
}
