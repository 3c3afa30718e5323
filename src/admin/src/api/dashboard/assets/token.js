// The API token, which commands, the text of the configuration and the output of scripts need.

import { h } from "./dom.js";

let savedToken = "";
let isSentWithPolls = false;
let notifySaved = () => {};

/** The token that was saved last. It is kept only in memory, until the page is reloaded. */
export function currentToken() {
  return savedToken;
}

export function saveToken(token) {
  savedToken = token.trim();
  isSentWithPolls = true;
  notifySaved();
}

/** Sets the function that is called each time the user has sent the token. */
export function onTokenSaved(listener) {
  notifySaved = listener;
}

/** The token for requests that repeat by themselves, or an empty string. */
export function pollingToken() {
  return isSentWithPolls ? savedToken : "";
}

/**
 * Keeps the token out of the polls until the user sends it again. Call this when the daemon may have stopped, because
 * another process could then take over the port.
 */
export function stopPollingWithToken() {
  isSentWithPolls = false;
}

/** `props` are added to the input element, whose name is `token`. */
export function tokenField(props = {}) {
  // A header cannot carry other characters.
  const pattern = "[ -~]+";
  return h(
    "label",
    "API token",
    h("input", { type: "password", name: "token", required: true, pattern, autocomplete: "off", ...props }),
    h("span.muted", "The content of the node's ", h("code", "admin.token_file"), "."),
  );
}

/** Explains how to give the listener a token. `purpose` completes "To ...". */
export function tokenSetupHelp(purpose) {
  return h(
    "p",
    `To ${purpose}, set `,
    h("code", "admin.token_file"),
    " in ",
    h("code", "hamesh.toml"),
    " to a file with a secret token, and run ",
    h("code", "hamesh reload"),
    ". A listener that is not on loopback also needs TLS.",
  );
}
