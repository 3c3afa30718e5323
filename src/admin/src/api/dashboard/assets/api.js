// The client of the HTTP API. URLs are relative, so a reverse proxy can serve the dashboard under any path.

const READ_TIMEOUT_MS = 15_000;
/** The daemon waits for a quorum, and then for the command's effect. */
const COMMAND_TIMEOUT_MS = 90_000;
/** The Date header has a resolution of one second, so smaller differences are ignored. */
const MIN_CLOCK_OFFSET_MS = 3000;

let clockOffsetMs = 0;

/**
 * A failed request. `status` is the HTTP status, or 0 if there was no response. A proxy can respond too.
 * `isApplied` marks a command that has moved a VIP, after which a client check has failed.
 */
export class ApiError extends Error {
  constructor(message, status, { isFromDaemon = false, isApplied = false } = {}) {
    super(message);
    this.status = status;
    this.isFromDaemon = isFromDaemon;
    this.isApplied = isApplied;
  }
}

/** The time on the node's clock, which also stamps the events, in milliseconds since the epoch. */
export function nodeTime() {
  return Date.now() + clockOffsetMs;
}

/** Joins and escapes path segments, and appends the parameters that have a value. */
export function buildUrl(segments, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => (value ?? "") !== "")).toString();
  return segments.map(encodeURIComponent).join("/") + (query && `?${query}`);
}

/** Returns the parsed body, or throws an ApiError. `token` is optional. */
export function get(url, token) {
  return request(url, READ_TIMEOUT_MS, { cache: "no-store", headers: authorization(token) });
}

/** Sends an AdminCommand and returns the daemon's message, or throws an ApiError. */
export async function sendCommand(command, token) {
  const headers = { "Content-Type": "application/json", ...authorization(token) };
  const reply = await request("v1/commands", COMMAND_TIMEOUT_MS, {
    method: "POST",
    headers,
    body: JSON.stringify(command),
  });
  return reply.output;
}

function authorization(token) {
  return token ? { Authorization: `Bearer ${token}` } : {};
}

async function request(url, timeoutMs, options) {
  let response, text;
  try {
    const sent = Date.now();
    response = await fetch(url, { ...options, signal: AbortSignal.timeout(timeoutMs) });
    // A slow response does not show the node's current time.
    if (Date.now() - sent < MIN_CLOCK_OFFSET_MS / 2) {
      const offset = Date.parse(response.headers.get("Date")) - Date.now();
      clockOffsetMs = Math.abs(offset) > MIN_CLOCK_OFFSET_MS ? offset : 0;
    }
    text = await response.text();
  } catch (error) {
    throw new ApiError(error.name === "TimeoutError" ? "the request timed out" : "the connection failed", 0);
  }
  let body;
  try {
    body = JSON.parse(text);
  } catch {
    throw new ApiError(`HTTP status ${response.status}, and the response is not JSON`, response.status);
  }
  if (response.ok) return body;

  if (typeof body?.error !== "string") throw new ApiError(`HTTP status ${response.status}`, response.status);
  throw new ApiError(body.error, response.status, { isFromDaemon: true, isApplied: body.applied === true });
}
