// A response of the API, and how current it is.

import { get, nodeTime } from "./api.js";
import { pollingToken, saveToken } from "./token.js";

/** @import { ApiError } from "./api.js" */

/**
 * @typedef {object} ResourceOptions
 * @property {string} url
 * @property {string} [versionUrl] A URL with a short response. `url` is requested only if that response has changed.
 * @property {boolean} [isConstant] Whether `url` is requested only until it has loaded.
 * @property {string | null} [token] An API token that the user sends with the first request.
 */

export const POLL_INTERVAL_MS = 2000;
/** A response that takes longer is stale when it arrives. */
const MAX_RESPONSE_TIME_MS = 4000;
/** Data is stale this long after the request that has last replaced or confirmed it. */
const STALE_AFTER_MS = POLL_INTERVAL_MS + MAX_RESPONSE_TIME_MS;
const ACCESS_DENIED = [401, 403];

/**
 * A URL that is requested repeatedly. After an error, `data` keeps the last successful response.
 * @template Data
 */
export class Resource {
  /** @type {Data | null} */
  data = null;
  /** @type {(Error & { status?: number }) | null} */
  error = null;
  /** When `data` was last requested, on the node's clock. It is at most that old. */
  time = 0;
  isLoading = false;
  /** Whether the last successful response took too long. */
  isSlow = false;
  /** The same as `time`, on the browser's clock. */
  #confirmed = 0;
  /**
   * The response of `versionUrl` before `data` was requested, and the token, which affects the text in `data`.
   * @type {string | null}
   */
  #version = null;

  /** @param {ResourceOptions} options */
  constructor({ url, versionUrl, isConstant = false, token = null }) {
    this.url = url;
    this.versionUrl = versionUrl;
    this.isConstant = isConstant;
    this.token = token;
  }

  get isStale() {
    if (this.isConstant && this.data) return false;
    return this.error !== null || this.isSlow || this.remainingMs < 0;
  }

  /** The time until `data` is too old. */
  get remainingMs() {
    return STALE_AFTER_MS - Math.abs(Date.now() - this.#confirmed);
  }

  /**
   * Shows the response of `previous` until this resource has its own.
   * @param {Resource<Data>} previous
   */
  inherit(previous) {
    Object.assign(this, { data: previous.data, error: previous.error, time: previous.time, isSlow: previous.isSlow });
    this.#confirmed = previous.#confirmed;
  }

  /** Sends the first request. */
  async load() {
    await this.#request(() => this.token ?? pollingToken());
    // The daemon checks the token before it can find that a revision is missing.
    if (this.token && (!this.error || this.error.status === 404)) saveToken(this.token);
  }

  /** Repeats the request. Returns false if that is unnecessary or not permitted, or if one is still in progress. */
  async poll() {
    if (this.isLoading || (this.isConstant && this.data && !this.error)) return false;
    if (this.token !== null && (!pollingToken() || ACCESS_DENIED.includes(this.error?.status ?? 0))) return false;

    await this.#request(pollingToken);
    return true;
  }

  /**
   * `getToken` is called just before the token is sent, because the daemon can stop between two requests.
   * @param {() => string} getToken
   */
  async #request(getToken) {
    this.isLoading = true;
    const sent = Date.now();
    try {
      const latest = this.versionUrl && (await get(this.versionUrl));
      const token = getToken();
      const version = JSON.stringify([latest, token]);
      if (!latest || this.error || version !== this.#version) this.data = await get(this.url, token);

      const responseTime = Date.now() - sent;
      this.#version = version;
      this.error = null;
      this.isSlow = responseTime > MAX_RESPONSE_TIME_MS;
      this.time = nodeTime() - responseTime;
      this.#confirmed = sent;
    } catch (error) {
      this.error = /** @type {ApiError} */ (error);
    }
    this.isLoading = false;
  }
}
