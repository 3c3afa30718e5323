// The event stream of a tab. It triggers early polls, and its end shows that the daemon may have stopped.
//
// A browser opens only six connections to a server, for all tabs together. The tabs therefore announce their streams
// to each other, and the oldest stream is closed when there are too many. Its tab continues to poll.

import { pollingToken, stopPollingWithToken } from "./token.js";

const STREAM_URL = "v1/events/stream";
const MAX_STREAMS_PER_BROWSER = 3;

export class EventStream {
  #onEvent;
  /** @type {EventSource | null} */
  #source = null;
  #id = Math.random();
  #otherTabs = new BroadcastChannel("hamesh event streams");
  /**
   * The IDs of the tabs whose streams were opened after this one.
   * @type {Set<number>}
   */
  #newerStreams = new Set();
  /** Whether the stream was closed in favour of other tabs. It stays closed until the user returns to this tab. */
  #isDisplaced = false;

  /** @param {() => void} onEvent */
  constructor(onEvent) {
    this.#onEvent = onEvent;
    this.#otherTabs.onmessage = (message) => this.#countStream(message.data);
    document.addEventListener("visibilitychange", () => (this.#isDisplaced = false));
  }

  /** Opens or closes the stream. Polls that carry the token need it, and a visible tab benefits from it. */
  update() {
    if (pollingToken() || !(document.hidden || this.#isDisplaced)) this.#open();
    else this.close();
  }

  /** Without the stream, a stop of the daemon could go unnoticed, so this also takes the token out of the polls. */
  close() {
    stopPollingWithToken();
    if (!this.#source) return;

    this.#source.close();
    this.#source = null;
    this.#otherTabs.postMessage({ id: this.#id, isOpen: false });
  }

  #open() {
    if (this.#source) return;

    this.#source = new EventSource(STREAM_URL);
    this.#source.onmessage = this.#onEvent;
    this.#source.onerror = () => this.close();
    this.#newerStreams.clear();
    this.#otherTabs.postMessage({ id: this.#id, isOpen: true });
  }

  /** @param {{ id: number, isOpen: boolean }} announcement */
  #countStream({ id, isOpen }) {
    if (isOpen) this.#newerStreams.add(id);
    else this.#newerStreams.delete(id);

    if (this.#source && this.#newerStreams.size >= MAX_STREAMS_PER_BROWSER) {
      this.#isDisplaced = true;
      this.close();
    }
  }
}
