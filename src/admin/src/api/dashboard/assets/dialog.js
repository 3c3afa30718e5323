// The dialog that confirms a command, sends it and shows its result.

import { get, sendCommand } from "./api.js";
import { h, rememberFocus, render } from "./dom.js";
import { currentToken, saveToken, tokenField, tokenSetupHelp } from "./token.js";
import { callout, icon, withCode } from "./widgets.js";

/** @import { ApiError } from "./api.js" */
/** @import { Status } from "./placement.js" */

/**
 * @typedef {object} CommandRequest
 * @property {string} title
 * @property {string} action The label of the button that sends the command.
 * @property {(string | false | null)[]} text Sentences. Only the strings are shown.
 * @property {string | false} [warning]
 * @property {string | false} [risk] The user must accept it before the command can be sent.
 * @property {Choice[]} [choices]
 * @property {(choice?: string) => AdminCommand} command
 * @property {(choice?: string) => string} cli The equivalent command line.
 */

/** @typedef {{ value: string, label: string }} Choice */

/**
 * @typedef {{ move_vip: { vip: string, to?: string } }
 *   | { unpin_vip: { vip: string } }
 *   | { drain_node: { node: string, force: boolean } }
 *   | { undrain_node: { node: string } }} AdminCommand
 */

/**
 * @typedef {object} DialogState
 * @property {(status: Status) => CommandRequest | null} describe
 * @property {CommandRequest} request The last result of `describe` that was not null.
 * @property {string} [choice]
 * @property {string} token
 * @property {{ write: boolean, token_accepted: boolean }} [access] The response of `GET /v1/access`.
 * @property {string | null} [accessError]
 * @property {boolean} [isLoadingAccess]
 * @property {boolean} [isPending]
 * @property {boolean} [isApplied] Whether the command has taken effect. It can have an `error` nonetheless.
 * @property {string} [output]
 * @property {string | null} [error]
 */

/** The daemon sends these errors only after it has accepted the token. */
const AUTHORIZED_FAILURES = [404, 409, 500, 503, 504];

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById("command"));
const failureList = document.getElementById("failures");
/**
 * The latest dialog. A response to an earlier one must not replace it.
 * @type {DialogState | null}
 */
let current = null;
/**
 * The latest status, which is null until the first response.
 * @type {{ status: Status | null, isStale: boolean }}
 */
let cluster = { status: null, isStale: false };
/**
 * The commands that have failed after their dialog was closed.
 * @type {Set<DialogState>}
 */
const unseenFailures = new Set();

/**
 * Makes the text of the dialog follow the status.
 * @param {Status | null} status
 * @param {boolean} isStale
 */
export function updateDialog(status, isStale) {
  cluster = { status, isStale };
  if (!current || !dialog.open) return;

  draw(current);
  if (current.accessError && !isStale) loadAccess(current);
}

/**
 * `describe` returns the request for a status, or null if its VIP or node no longer exists.
 * @param {DialogState["describe"]} describe
 */
export function openDialog(describe) {
  const request = cluster.status && describe(cluster.status);
  if (!request) return;

  const state = { describe, request, choice: request.choices?.[0]?.value, token: currentToken() };
  current = state;
  // The command can remove the button that has opened the dialog, as Unpin does.
  dialog.onclose = rememberFocus();
  render(dialog);
  draw(state);
  dialog.showModal();
  loadAccess(state);
}

/**
 * Finds out whether the listener accepts commands.
 * @param {DialogState} state
 */
async function loadAccess(state) {
  if (state.isLoadingAccess) return;

  state.isLoadingAccess = true;
  try {
    state.access = await get("v1/access");
    state.accessError = null;
  } catch (error) {
    state.accessError = `Cannot reach the daemon: ${/** @type {ApiError} */ (error).message}. Retrying.`;
  }
  state.isLoadingAccess = false;

  draw(state);
  if (isShown(state) && document.activeElement?.id === "command-title") focusNextStep();
}

/** @param {DialogState} state */
function isShown(state) {
  return state === current && dialog.open;
}

/** Enter then confirms, unless a field still needs a value. */
function focusNextStep() {
  const candidates = ["select", "input:invalid", "button[type=submit]"].map((kind) => dialog.querySelector(kind));
  candidates.find((element) => element instanceof HTMLElement)?.focus();
}

/** @param {DialogState} state */
async function submit(state) {
  if (state.isPending || state.isApplied) return;
  Object.assign(state, { isPending: true, error: null });
  draw(state);

  try {
    state.output = await sendCommand(state.request.command(state.choice), state.token.trim());
    state.isApplied = true;
    saveToken(state.token);
  } catch (caught) {
    const error = /** @type {ApiError} */ (caught);
    state.error = describeFailure(state.request, error);
    state.isApplied = error.isApplied;
    if (error.isFromDaemon && AUTHORIZED_FAILURES.includes(error.status)) saveToken(state.token);
  }
  state.isPending = false;
  draw(state);

  if (isShown(state) && state.isApplied) dialog.querySelector("button")?.focus();
  if (!isShown(state) && state.error) {
    unseenFailures.add(state);
    drawFailures();
  }
}

/**
 * @param {CommandRequest} request
 * @param {ApiError} error
 */
function describeFailure({ action }, { message, isFromDaemon, isApplied }) {
  if (isApplied) return `The command was carried out, but clients may not be served.\n\nDetails: ${message}`;

  const advice = isFromDaemon ? "" : ". The command may still take effect; check the events";
  return `${action} failed: ${message}${advice}`;
}

function drawFailures() {
  /** @param {DialogState} state */
  const item = (state) => {
    const onclick = () => {
      unseenFailures.delete(state);
      drawFailures();
    };
    const text = h("span.message", h("strong", `${state.request.title}: `), withCode(state.error));
    return h("p.banner", icon("critical"), text, h("button", { onclick }, "Dismiss"));
  };
  render(failureList, [...unseenFailures].map(item));
}

/** @param {DialogState} state */
function draw(state) {
  if (state !== current || !cluster.status) return;
  const described = state.describe(cluster.status);
  state.request = described ?? state.request;

  const { request, access, output, isApplied, isPending } = state;
  const error = state.error ?? state.accessError;
  const canSend = access?.write || access?.token_accepted;
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    if (canSend) submit(state);
  };
  /**
   * The key that has opened the dialog must not confirm it too.
   * @param {KeyboardEvent} event
   */
  const onkeydown = (event) => {
    if (event.key === "Enter" && event.repeat) event.preventDefault();
  };
  /** @param {{ target: HTMLInputElement }} event */
  const oninput = (event) => (state.token = event.target.value);
  const isCancellable = canSend && !isApplied && !isPending;
  const action = isPending ? "Waiting…" : request.action;
  const submitButton = h("button.primary", { type: "submit", "aria-disabled": String(!!isPending) }, action);
  render(
    dialog,
    h(
      "form",
      { onsubmit, onkeydown },
      h("h2", { id: "command-title", tabindex: -1, autofocus: true }, request.title),
      !isApplied && [
        cluster.isStale && callout("warning", "The status is stale, so this text may be out of date."),
        described ? h("p", request.text.filter(Boolean).join(" ")) : callout("warning", "It has been removed."),
        request.warning && callout("warning", request.warning),
        request.risk && riskField(state, canSend),
        request.choices && targetField(state, request.choices),
        canSend && !access.write && tokenField({ value: state.token, oninput }),
        access && !canSend && readOnlyHelp(state),
      ],
      h("div", { role: "status" }, error && callout("critical", error), output && callout("ok", output)),
      h(
        "div.buttons",
        h("button", { type: "button", onclick: () => dialog.close() }, isCancellable ? "Cancel" : "Close"),
        canSend && !isApplied && submitButton,
      ),
    ),
  );
}

/**
 * A different risk gets a new checkbox, so it has to be accepted again.
 * @param {DialogState} state
 * @param {boolean | undefined} canSend
 */
function riskField({ request: { risk } }, canSend) {
  const checkbox = h("input", { key: risk, type: "checkbox", required: true });
  return [callout("warning", risk), canSend && h("label.consent", checkbox, "Accept this risk")];
}

/**
 * @param {DialogState} state
 * @param {Choice[]} offered
 */
function targetField(state, offered) {
  /** @param {{ target: HTMLSelectElement }} event */
  const onchange = (event) => {
    state.choice = event.target.value;
    draw(state);
  };
  // A change of the status must not select another node.
  const { choice } = state;
  const isListed = !choice || offered.some(({ value }) => value === choice);
  const choices = isListed ? offered : [...offered, { value: choice, label: choice }];

  const options = choices.map(({ value, label }) => h("option", { key: value, value }, label));
  return h("label", "Move to", h("select", { required: true, value: choice ?? "", onchange }, options));
}

/** @param {DialogState} state */
function readOnlyHelp({ request, choice }) {
  return h(
    "div.help",
    h("p", h("strong", "This listener is read-only. "), "Run the command as root on a director:"),
    h("pre", request.cli(choice)),
    tokenSetupHelp("allow changes from the dashboard"),
  );
}
