// The dialog that confirms a command, sends it and shows its result.
//
// A request is `{ title, action, text, warning, risk, choices, command(choice), cli(choice) }`. The user must accept
// a `risk` before the command can be sent.

import { get, sendCommand } from "./api.js";
import { h, render } from "./dom.js";
import { currentToken, saveToken, tokenField, tokenSetupHelp } from "./token.js";
import { callout, icon } from "./widgets.js";

const dialog = document.getElementById("command");
const failureList = document.getElementById("failures");
/** The latest dialog. A response to an earlier one must not replace it. */
let current = null;
/** The latest `{ status, isStale }`. */
let cluster = null;
/** The commands that have failed after their dialog was closed. */
const unseenFailures = new Set();

/** Makes the text of the dialog follow the status. */
export function updateDialog(status, isStale) {
  cluster = { status, isStale };
  if (!dialog.open) return;

  draw(current);
  if (current.accessError && !isStale) loadAccess(current);
}

/** `describe` returns the request for a status, or null if its VIP or node no longer exists. */
export function openDialog(describe) {
  const request = describe(cluster.status);
  const state = { describe, request, choice: request.choices?.[0]?.value, token: currentToken() };
  current = state;
  render(dialog);
  draw(state);
  dialog.showModal();
  loadAccess(state);
}

/** Finds out whether the listener accepts commands. */
async function loadAccess(state) {
  if (state.isLoadingAccess) return;

  state.isLoadingAccess = true;
  try {
    state.access = await get("v1/access");
    state.accessError = null;
  } catch (error) {
    state.accessError = `Cannot reach the daemon: ${error.message}. Retrying.`;
  }
  state.isLoadingAccess = false;

  draw(state);
  if (isShown(state) && document.activeElement.id === "command-title") focusNextStep();
}

function isShown(state) {
  return state === current && dialog.open;
}

/** Enter then confirms, unless a field still needs a value. */
function focusNextStep() {
  const candidates = ["select", "input:invalid", "button[type=submit]"].map((kind) => dialog.querySelector(kind));
  candidates.find(Boolean)?.focus();
}

async function submit(state) {
  if (state.isPending || state.output) return;
  Object.assign(state, { isPending: true, error: null });
  draw(state);

  try {
    state.output = await sendCommand(state.request.command(state.choice), state.token.trim());
    saveToken(state.token);
  } catch (error) {
    const advice = error.isFromDaemon ? "" : ". The command may still take effect; check the events";
    state.error = `${state.request.action} failed: ${error.message}${advice}`;
  }
  state.isPending = false;
  draw(state);

  if (isShown(state) && state.output) dialog.querySelector("button").focus();
  if (!isShown(state) && state.error) {
    unseenFailures.add(state);
    drawFailures();
  }
}

function drawFailures() {
  const item = (state) => {
    const onclick = () => {
      unseenFailures.delete(state);
      drawFailures();
    };
    const text = h("span.message", h("strong", `${state.request.title}: `), state.error);
    return h("p.banner", icon("critical"), text, h("button", { onclick }, "Dismiss"));
  };
  render(failureList, [...unseenFailures].map(item));
}

function draw(state) {
  if (state !== current) return;
  const described = state.describe(cluster.status);
  state.request = described ?? state.request;

  const { request, access, output, isPending } = state;
  const error = state.error ?? state.accessError;
  const canSend = access?.write || access?.token_accepted;
  const onsubmit = (event) => {
    event.preventDefault();
    if (canSend) submit(state);
  };
  // The key that has opened the dialog must not confirm it too.
  const onkeydown = (event) => {
    if (event.key === "Enter" && event.repeat) event.preventDefault();
  };
  const oninput = (event) => (state.token = event.target.value);
  const isCancellable = canSend && !output && !isPending;
  const action = isPending ? "Waiting…" : request.action;
  render(
    dialog,
    h(
      "form",
      { onsubmit, onkeydown },
      h("h2", { id: "command-title", tabindex: -1, autofocus: true }, request.title),
      !output && [
        cluster.isStale && callout("warning", "The status is stale, so this text may be out of date."),
        described ? h("p", request.text.filter(Boolean).join(" ")) : callout("warning", "It has been removed."),
        request.warning && callout("warning", request.warning),
        request.risk && riskField(state, canSend),
        request.choices && targetField(state),
        canSend && !access.write && tokenField({ value: state.token, oninput }),
        access && !canSend && readOnlyHelp(state),
      ],
      h("div", { role: "status" }, error && callout("critical", error), output && callout("ok", output)),
      h(
        "div.buttons",
        h("button", { type: "button", onclick: () => dialog.close() }, isCancellable ? "Cancel" : "Close"),
        canSend && !output && h("button.primary", { type: "submit", "aria-disabled": String(!!isPending) }, action),
      ),
    ),
  );
}

/** A different risk gets a new checkbox, so it has to be accepted again. */
function riskField({ request: { risk } }, canSend) {
  const checkbox = h("input", { key: risk, type: "checkbox", required: true });
  return [callout("warning", risk), canSend && h("label.consent", checkbox, "Accept this risk")];
}

function targetField(state) {
  const onchange = (event) => {
    state.choice = event.target.value;
    draw(state);
  };
  // A change of the status must not select another node.
  const { choice, request } = state;
  const isListed = !choice || request.choices.some(({ value }) => value === choice);
  const choices = isListed ? request.choices : [...request.choices, { value: choice, label: choice }];

  const options = choices.map(({ value, label }) => h("option", { key: value, value }, label));
  return h("label", "Move to", h("select", { required: true, value: choice ?? "", onchange }, options));
}

function readOnlyHelp({ request, choice }) {
  return h(
    "div.help",
    h("p", h("strong", "This listener is read-only. "), "Run the command as root on a director:"),
    h("pre", request.cli(choice)),
    tokenSetupHelp("allow changes from the dashboard"),
  );
}
