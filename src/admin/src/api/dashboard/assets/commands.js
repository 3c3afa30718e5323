// The operator's commands, as requests for the dialog.

import { openDialog } from "./dialog.js";
import { formatAlternatives, formatCount, formatList } from "./format.js";
import { describePlacement, isAnycast } from "./placement.js";

/** @import { CommandRequest } from "./dialog.js" */
/** @import { Member, Status, Vip } from "./placement.js" */

export const confirmMove = confirmer("vips", describeMove);
export const confirmUnpin = confirmer("vips", describeUnpin);
export const confirmDrain = confirmer("nodes", describeDrain);
export const confirmUndrain = confirmer("nodes", describeUndrain);

/**
 * Returns a function that opens the dialog for a VIP or node. `list` is the field of the status that contains it.
 * @template {"vips" | "nodes"} List
 * @param {List} list
 * @param {(subject: Status[List][number], status: Status) => CommandRequest} describe
 * @returns {(subject: { name: string }) => void}
 */
function confirmer(list, describe) {
  return ({ name }) =>
    openDialog((status) => {
      const subject = status[list].find((item) => item.name === name);
      return subject ? describe(subject, status) : null;
    });
}

/**
 * The name of a VIP group needs no quotes in a shell, but may start with `-`.
 * @param {string} verb
 * @param {string} name
 * @param {...string} options
 */
function formatVipCommand(verb, name, ...options) {
  const words = name.startsWith("-") ? [...options, "--", name] : [name, ...options];
  return `hamesh vip ${verb} ${words.join(" ")}`;
}

/**
 * @param {Vip} vip
 * @param {Status} status
 * @returns {CommandRequest}
 */
function describeMove(vip, status) {
  const others = status.nodes
    .filter((node) => node.role === "director" && node.name !== vip.holder)
    .map((node) => node.name)
    .filter((name) => !vip.other_role.includes(name));
  /** @param {string} name */
  const obstacle = (name) => vip.faults.find((fault) => fault.node === name)?.reason ?? "not a standby";
  const choices = [
    ...vip.standbys.map((name) => ({ value: name, label: name })),
    ...others
      .filter((name) => !vip.standbys.includes(name))
      .map((name) => ({ value: name, label: `${name} (${obstacle(name)})` })),
  ];
  return {
    title: `Move ${vip.name}`,
    action: "Move",
    text: [
      `${vip.name} ${describePlacement(vip)}.`,
      "It stays pinned to the selected node until you unpin it or that node loses it.",
      vip.sync && `The rest of sync group ${vip.sync} moves with it.`,
      vip.other_role.length > 0 && `To move it to ${formatAlternatives(vip.other_role)}, switch the role instead.`,
    ],
    warning: vip.standbys.length === 0 && `${vip.name} has no ready standby, so the move is likely to be refused.`,
    choices,
    command: (to) => ({ move_vip: { vip: vip.name, to } }),
    cli: (to) => formatVipCommand("move", vip.name, "--to", to ?? "NODE"),
  };
}

/**
 * @param {Vip} vip
 * @returns {CommandRequest}
 */
function describeUnpin(vip) {
  return {
    title: `Unpin ${vip.name}`,
    action: "Unpin",
    text: [
      `${vip.name} ${describePlacement(vip)}.`,
      vip.pinned ? "Priorities apply again, so it may move to a node with a higher priority." : "It is not pinned.",
    ],
    command: () => ({ unpin_vip: { vip: vip.name } }),
    cli: () => formatVipCommand("unpin", vip.name),
  };
}

/**
 * @param {Member} node
 * @param {Status} status
 * @returns {CommandRequest}
 */
function describeDrain(node, status) {
  const force = node.drain_risk !== null;
  return {
    title: `Drain ${node.name}`,
    action: "Drain",
    text: [
      ...predictDrain(node.name, status),
      node.drained && `${node.name} is drained already.`,
      `${node.name} stays drained until you undrain it, even if the command times out.`,
    ],
    warning: !status.cluster.quorum && `${status.node} has no quorum, so the drain is likely to fail.`,
    risk: force && `It is not safe to take ${node.name} out of service: ${node.drain_risk}.`,
    command: () => ({ drain_node: { node: node.name, force } }),
    cli: () => `hamesh node drain ${node.name}${force ? " --force" : ""}`,
  };
}

/**
 * Returns the sentences about the effect of a drain on the VIPs of the node `name`.
 * @param {string} name
 * @param {Status} status
 */
function predictDrain(name, status) {
  if (!status.cluster.quorum) return [`${status.node} cannot determine which VIPs would move.`];

  /** @param {Vip[]} vips */
  const names = (vips) => formatList(vips.map((vip) => vip.name));
  const held = status.vips.filter((vip) => vip.holder === name);
  const announced = status.vips.filter((vip) => isAnycast(vip) && vip.announced_by.includes(name));
  const remaining = status.nodes.filter((node) => node.name !== name && !node.drained).map((node) => node.name);

  // A drained node keeps a VIP that no other node can serve.
  const moving = held.filter((vip) => vip.standbys.length > 0);
  const withdrawn = announced.filter((vip) => vip.announced_by.some((node) => remaining.includes(node)));
  const stranded = [...held, ...announced].filter((vip) => !moving.includes(vip) && !withdrawn.includes(vip));
  const exposed = status.vips.filter((vip) => vip.directors.length === 2 && vip.directors.includes(name));
  return [
    stranded.length > 0 && `No node can take over ${names(stranded)}, so the drain will fail unless one becomes ready.`,
    moving.length > 0 && `${formatCount(moving.length, "VIP")} will move to other nodes: ${names(moving)}.`,
    withdrawn.length > 0 && `${name} will withdraw ${names(withdrawn)}.`,
    held.length + announced.length === 0 && `${name} serves no VIP.`,
    exposed.length > 0 && `There will be no standby for ${names(exposed)}.`,
  ];
}

/**
 * @param {Member} node
 * @returns {CommandRequest}
 */
function describeUndrain(node) {
  return {
    title: `Undrain ${node.name}`,
    action: "Undrain",
    text: [
      node.drained ? `${node.name} returns to service.` : `${node.name} is not drained.`,
      "VIPs for which it has the highest priority may move to it.",
    ],
    command: () => ({ undrain_node: { node: node.name } }),
    cli: () => `hamesh node undrain ${node.name}`,
  };
}
