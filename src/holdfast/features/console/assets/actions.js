// Operator actions. Each is confirmed for one state of the cluster, and is sent once, never repeated on another agent.

import { byId, clock, el, patch, prose } from "./dom.js";

/** Time after which an accepted switchover that has not changed the primary is reported. */
const SWITCHOVER_TIMEOUT_MS = 30_000;
const DRY_RUN_INTERVAL_MS = 2000;
const SUCCESS_SHOWN_MS = 30_000;

/** The condition of `Policy.needs_approval`. */
function needsApproval(policy) {
  return policy.promotion === "approved" || policy.first_response_disabled?.includes("primary-outage");
}

const ACTIONS = {
  approve: {
    label: "Approve failover",
    isOffered: (s) => s.primary_lost && !s.paused && needsApproval(s.policy) && s.nodes.length > 1,
    question: (s) => `Approve the failover from ${s.primary}?`,
    consequence: (s) =>
      `${s.primary} is fenced, and a standby is promoted. This cannot be undone. Commits that no standby has received are lost. Durability is ${s.durability}.`,
    path: "/approve",
    body: () => ({}),
  },
  switchover: {
    label: "Switch over",
    isOffered: (s) => s.primary && !s.primary_lost && !s.paused,
    question: (s) => `Switch over from ${s.primary}?`,
    consequence: (s) =>
      `${s.primary} becomes a standby. The proxies hold new statements meanwhile, after waiting for running work. If that does not finish, the switchover is refused. No commit is lost.`,
    path: "/switchover",
    body: () => ({ target: byId("target").value }),
  },
  pause: {
    label: "Pause",
    isOffered: (s) => !s.paused,
    question: () => "Pause automatic failover?",
    consequence: () => "The agents take no action until the cluster is resumed. A failed primary is neither restarted nor replaced.",
    path: "/policy",
    body: () => ({ paused: true }),
  },
  resume: {
    label: "Resume",
    isOffered: (s) => s.paused,
    question: () => "Resume automatic failover?",
    consequence: () => "The agents act again. They start stopped servers, and replace the primary if it has failed.",
    path: "/policy",
    body: () => ({ paused: false }),
  },
};

const identifyState = (s) => JSON.stringify([s.epoch, s.primary, Boolean(s.primary_lost), s.paused, s.durability]);
const dialog = document.querySelector("dialog");
let resultTimer;

/** Show the result of an action. A failure stays until the next action. */
function showResult(tone, text) {
  patch(byId("result"), el(`span.${tone}`, `${clock(Date.now())} UTC · `, prose(text)));
  clearTimeout(resultTimer);
  if (tone === "good") resultTimer = setTimeout(() => patch(byId("result")), SUCCESS_SHOWN_MS);
}

export class Actions {
  /** The open dialog: its `action`, the `status` that it describes, and whether it `isReady` or has a `refusal`. */
  #open = null;
  #switchover = null;

  constructor(client) {
    this.client = client;
    byId("cancel").onclick = () => dialog.close();
    byId("confirm").onclick = () => this.#confirm();
    byId("target").onchange = () => this.#checkSwitchover();
  }

  get #status() {
    const status = this.client.isCurrent("status") && this.client.sections.status.data;
    return status?.dcs_reachable ? status : null;
  }

  render() {
    const status = this.#status;
    const button = ([name, { label }]) => el(name === "approve" ? "button.main" : "button", { "data-action": name }, label);
    const offered = status ? Object.entries(ACTIONS).filter(([, action]) => action.isOffered(status)) : [];
    patch(byId("actions"), this.client.isOperator ? offered.map(button) : el("p.soft", "Actions need the operator token."));
    if (dialog.open) {
      const isUnchanged = status && identifyState(status) === identifyState(this.#open.status);
      this.#open.hasChanged ||= Boolean(status) && !isUnchanged;
      const refusal = this.#open.hasChanged ? "The cluster has changed since this dialog was opened. Cancel, and review its state."
        : status ? this.#open.refusal : "The current state of the cluster is unknown.";
      patch(byId("refusal"), prose(refusal));
      byId("confirm").disabled = Boolean(refusal) || !this.#open.isReady;
    }
    if (this.#switchover && status?.primary) {
      const { from, to, at } = this.#switchover;
      if (status.primary === from && Date.now() - at < SWITCHOVER_TIMEOUT_MS) return;
      if (status.primary === to) showResult("good", `The switchover is complete: ${to} is the primary.`);
      else showResult("bad", `The switchover to ${to} has not completed: ${status.primary} is the primary. See \`holdfast incident events\`.`);
      this.#switchover = status.primary === from ? { from, to, at: Infinity } : null; // it may still complete
    }
  }

  open(name) {
    const [action, status] = [ACTIONS[name], this.#status];
    if (!status) return;
    this.#open = { action, status, isReady: true };
    patch(byId("question"), action.question(status));
    patch(byId("consequence"), action.consequence(status));
    patch(byId("confirm"), action.label);
    patch(byId("steps"));
    byId("choice").hidden = name !== "switchover";
    dialog.showModal();
    if (name === "switchover") {
      const standbys = status.nodes.map((node) => node.name).filter((node) => node !== status.primary);
      const candidate = this.client.sections.readiness?.data?.on_primary_loss.candidate;
      byId("target").replaceChildren(...standbys.map((node) => new Option(node, node, false, node === candidate)));
      this.#checkSwitchover();
    }
    this.render();
  }

  /** Only the primary's agent accepts a switchover. Any agent refuses a request for another epoch. */
  #send({ action, status }, options = {}) {
    const origin = action === ACTIONS.switchover ? this.client.findOrigin(status.primary) : this.client.origin;
    return this.client.request(action.path, { origin, epoch: status.epoch, body: { ...action.body(), ...options } });
  }

  /** Repeat a dry run until it succeeds, because a refusal, such as for lag, is often temporary. */
  async #checkSwitchover() {
    const open = (this.#open = { ...this.#open, isReady: false, refusal: null });
    this.render();
    while (dialog.open && open === this.#open && !open.isReady) {
      const { ok, message } = await this.#send(open, { dry_run: true });
      if (open !== this.#open) return;
      Object.assign(open, { isReady: ok, refusal: ok ? null : `The switchover is not possible: ${message}` });
      patch(byId("steps"), ok && message.split("\n").slice(1).map((step) => el("p", step)));
      this.render();
      await new Promise((resolve) => setTimeout(resolve, DRY_RUN_INTERVAL_MS));
    }
  }

  async #confirm() {
    this.render();
    if (!dialog.open || byId("confirm").disabled) return;
    const [open, to] = [this.#open, byId("target").value];
    dialog.close();
    this.#switchover = null;
    showResult("idle", `${open.action.label}: waiting for the agent.`);
    const { ok, status, message } = await this.#send(open);
    if (!status) showResult("bad", `${message}. The request may have taken effect: check the state before you repeat it.`);
    else showResult(ok ? "good" : "bad", ok ? message : `Refused: ${message}`);
    if (ok && open.action === ACTIONS.switchover) this.#switchover = { from: open.status.primary, to, at: Date.now() };
  }
}
