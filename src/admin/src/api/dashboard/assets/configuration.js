// The revisions of cluster.toml, and its text. The text needs the API token, because it can contain secrets.

import { buildUrl } from "./api.js";
import { h } from "./dom.js";
import { latestEventUrl } from "./events.js";
import { isWitness } from "./placement.js";
import { href, setQuery } from "./route.js";
import { currentToken, saveToken, tokenField, tokenSetupHelp } from "./token.js";
import {
  badge,
  callout,
  note,
  pageTitle,
  paged,
  section,
  table,
  timestamp,
  whenLoaded,
  witnessNote,
} from "./widgets.js";

const REVISIONS_PER_PAGE = 5;
const REVISION_STATES = {
  local: { tone: "unknown", label: "Local file" },
  pending: { tone: "info", label: "Pending" },
  confirmed: { tone: "ok", label: "Confirmed" },
  rolled_back: { tone: "warning", label: "Rolled back" },
  lost: { tone: "warning", label: "Lost" },
};

export const configurationPage = {
  requests: () => configurationRequests(null),

  render({ status, query, resources }) {
    const list = ({ revisions }) => paged(revisions.toReversed(), query, revisionTable, { size: REVISIONS_PER_PAGE });
    const title = isWitness(status) ? "The witness's copy of cluster.toml" : `cluster.toml on ${status.node}`;
    return [
      pageTitle("Configuration"),
      section("revisions", "Revisions", null, whenLoaded(resources.revisions, list), witnessLimit(status)),
      textSection(title, resources.text, "hamesh config show"),
    ];
  },
};

export const revisionPage = {
  requests: ({ name }) => configurationRequests(name),

  render({ status, name, resources }) {
    const entry = ({ revisions }) => {
      const revision = revisions.find(({ number }) => String(number) === name);
      return revision ? revisionTable([revision]) : note("There is no such revision.");
    };
    const all = h("a", { href: href(["configuration"]) }, "All revisions");
    return [
      pageTitle("Configuration"),
      section("revisions", `Revision ${name}`, all, whenLoaded(resources.revisions, entry), witnessLimit(status)),
      !isWitness(status) &&
        textSection(`cluster.toml of revision ${name}`, resources.text, `hamesh config show ${Number(name)}`),
    ];
  },
};

function witnessLimit(status) {
  return isWitness(status) && witnessNote(status, "read the text of a revision");
}

/** A `revision` of null stands for the running text. */
function configurationRequests(revision) {
  const updates = revision === null ? { versionUrl: latestEventUrl() } : { isConstant: true };
  return {
    revisions: "v1/config/revisions",
    text: { url: buildUrl(["v1", "config"], { revision }), token: currentToken(), ...updates },
  };
}

function revisionTable(revisions) {
  const row = ({ number, state, time, author, reason, needs_confirmation: needsConfirmation }) =>
    h(
      "tr",
      { key: number, "data-revision": number },
      h("th", { scope: "row" }, h("a", { href: href(["configuration", number]) }, `Revision ${number}`)),
      h("td.bare", badge(REVISION_STATES[state])),
      h("td", timestamp(time)),
      h("td", author),
      h("td.wide.message", reason ?? (needsConfirmation && ["Waits for ", h("code", "hamesh config confirm")])),
    );
  const empty = ["There are no revisions until ", h("code", "hamesh config apply"), " has distributed a file."];
  return table(["Revision", "State", "Time", "Author", "Note"], revisions.map(row), empty);
}

/** `command` prints the same text in a shell. */
function textSection(title, resource, command) {
  const status = resource.error?.status;
  if (status === 401) return section("text", title, null, tokenForm(resource));
  if (status === 403 && resource.token === "") return section("text", title, null, shellHelp(command));

  // After a lost connection, only the user can have the token sent again.
  const controls = h("button", { onclick: reloadText }, "Refresh");
  const content = ({ text }) =>
    text ? h("pre.file", text) : note("This node has no cluster.toml. It may run a keepalived.conf instead.");
  return section("text", title, controls, whenLoaded(resource, content));
}

function reloadText() {
  setQuery({});
}

function tokenForm(resource) {
  const onsubmit = (event) => {
    event.preventDefault();
    saveToken(event.target.elements.token.value);
    reloadText();
  };
  const wasRejected = resource.token !== "" && !resource.isLoading;
  return h(
    "form.help",
    { onsubmit },
    h("p", "The file can contain secrets, so reading it needs the API token."),
    tokenField(),
    h("div", { role: "status" }, wasRejected && callout("critical", `Access denied: ${resource.error.message}.`)),
    h("div", h("button.primary", { type: "submit" }, "Show the file")),
  );
}

function shellHelp(command) {
  return h(
    "div.help",
    h("p", "The file can contain secrets, and this listener has no API token. Run this command as root on the node:"),
    h("pre", command),
    tokenSetupHelp("read the file here"),
  );
}
