// The operator's commands, and the dialog that confirms them.

import { get, sendCommand } from "./api.js";
import { h, render } from "./dom.js";
import { formatCount, formatList } from "./format.js";
import { describePlacement, isAnycast } from "./placement.js";
import { currentToken, saveToken, tokenField, tokenSetupHelp } from "./token.js";
import { callout } from "./widgets.js";

const dialog = document.getElementById("command");
/** The open dialog. A response to an earlier one must not replace it. */
let current = null;

/** The name of a VIP group needs no quotes in a shell, but may start with `-`. */
function formatVipCommand(verb, name, ...options) {
  const words = name.startsWith("-") ? [...options, "--", name] : [name, ...options];
  return `hamesh vip ${verb} ${words.join(" ")}`;
}

export function confirmMove(vip, status) {
  const others = status.nodes
    .filter((node) => node.role === "director" && node.name !== vip.holder)
    .map((node) => node.name);
  const obstacle = (name) => vip.faults.find((fault) => fault.node === name)?.reason ?? "not a standby";
  const choices = [
    ...vip.standbys.map((name) => ({ value: name, label: name })),
    ...others
      .filter((name) => !vip.standbys.includes(name))
      .map((name) => ({ value: name, label: `${name} (${obstacle(name)})` })),
  ];
  openDialog({
    title: `Move ${vip.name}`,
    action: "Move",
    text: [
      `${vip.name} ${describePlacement(vip)}.`,
      "It stays pinned to the selected node until you unpin it or that node loses it.",
      vip.sync && `The rest of sync group ${vip.sync} moves with it.`,
    ],
    warning: vip.standbys.length === 0 && `${vip.name} has no standby, so the move is likely to be refused.`,
    choices,
    command: (to) => ({ move_vip: { vip: vip.name, to } }),
    cli: (to) => formatVipCommand("move", vip.name, "--to", to ?? "NODE"),
  });
}

export function confirmUnpin(vip) {
  openDialog({
    title: `Unpin ${vip.name}`,
    action: "Unpin",
    text: [`Priorities apply again, so ${vip.name} may move from ${vip.pinned} to a node with a higher priority.`],
    command: () => ({ unpin_vip: { vip: vip.name } }),
    cli: () => formatVipCommand("unpin", vip.name),
  });
}

export function confirmDrain(node, status) {
  const names = (vips) => formatList(vips.map((vip) => vip.name));
  const held = status.vips.filter((vip) => vip.holder === node.name);
  const announced = status.vips.filter((vip) => isAnycast(vip) && vip.announced_by.includes(node.name));
  openDialog({
    title: `Drain ${node.name}`,
    action: "Drain",
    text: [
      held.length > 0 && `${formatCount(held.length, "VIP")} will move to other nodes: ${names(held)}.`,
      announced.length > 0 && `${node.name} will withdraw ${names(announced)}.`,
      held.length + announced.length === 0 && `${node.name} serves no VIP.`,
      `${node.name} stays drained until you undrain it.`,
    ],
    warning: node.drain_risk && `This will be refused, because ${node.drain_risk}.`,
    command: () => ({ drain_node: { node: node.name } }),
    cli: () => `hamesh node drain ${node.name}`,
  });
}

export function confirmUndrain(node) {
  openDialog({
    title: `Undrain ${node.name}`,
    action: "Undrain",
    text: [`${node.name} returns to service. VIPs for which it has the highest priority may move to it.`],
    command: () => ({ undrain_node: { node: node.name } }),
    cli: () => `hamesh node undrain ${node.name}`,
  });
}

async function openDialog(request) {
  const state = { request, choice: request.choices?.[0]?.value, token: currentToken() };
  current = state;
  draw(state);
  dialog.showModal();
  try {
    state.access = await get("v1/access");
  } catch (error) {
    state.error = `Cannot reach the daemon: ${error.message}.`;
  }
  draw(state);
}

async function submit(state) {
  if (state.isPending || state.output) return;
  Object.assign(state, { isPending: true, error: null });
  draw(state);
  try {
    state.output = await sendCommand(state.request.command(state.choice), state.token.trim());
    saveToken(state.token);
  } catch (error) {
    const advice = error.status === 0 ? ". The command may still take effect; check the events" : "";
    state.error = `${state.request.action} failed: ${error.message}${advice}`;
  }
  state.isPending = false;
  draw(state);
  if (state === current && state.output) dialog.querySelector("button").focus();
}

function draw(state) {
  if (state !== current) return;
  const { request, access, output, error, isPending } = state;
  const canSend = access?.write || access?.token_accepted;
  const onsubmit = (event) => {
    event.preventDefault();
    if (canSend) submit(state);
  };
  const oninput = (event) => (state.token = event.target.value);
  render(
    dialog,
    h(
      "form",
      { onsubmit },
      h("h2", { id: "command-title" }, request.title),
      !output && [
        h("p", request.text.filter(Boolean).join(" ")),
        request.warning && callout("warning", request.warning),
        request.choices && targetField(state),
        canSend && !access.write && tokenField({ value: state.token, oninput }),
        access && !canSend && readOnlyHelp(state),
      ],
      h("div", { role: "status" }, error && callout("critical", error), output && callout("ok", output)),
      h(
        "div.buttons",
        h(
          "button",
          { type: "button", onclick: () => dialog.close() },
          canSend && !output && !isPending ? "Cancel" : "Close",
        ),
        canSend &&
          !output &&
          h(
            "button.primary",
            { type: "submit", "aria-disabled": String(!!isPending) },
            isPending ? "Waiting…" : request.action,
          ),
      ),
    ),
  );
}

function targetField(state) {
  const onchange = (event) => {
    state.choice = event.target.value;
    draw(state);
  };
  const options = state.request.choices.map(({ value, label }) => h("option", { value }, label));
  return h("label", "Move to", h("select", { required: true, value: state.choice ?? "", onchange }, options));
}

function readOnlyHelp({ request, choice }) {
  return h(
    "div.help",
    h("p", h("strong", "This listener is read-only. "), "Run the command as root on a director:"),
    h("pre", request.cli(choice)),
    tokenSetupHelp("allow changes from the dashboard"),
  );
}
