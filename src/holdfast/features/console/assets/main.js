// Sign-in, polling, and the rendering of each card, which fails independently of the others.

import { Actions } from "./actions.js";
import { Activity, confirmStop, renderSessions } from "./activity.js";
import { Client } from "./client.js";
import { age, badge, byId, el, patch, prose } from "./dom.js";
import * as views from "./views.js";

const POLL_INTERVAL_MS = 1000;
const RETRY_DELAY_MS = 300;

/** By element ID: the title, a subtitle, the section that has the data, and the view. */
const CARDS = {
  ramp: ["Traffic after the promotion", "", "traffic", views.renderRamp],
  findings: ["Findings", "", "findings", views.renderFindings],
  topology: ["Topology", "", "status", views.renderTopology],
  readiness: ["Failover readiness", "if the primary failed now", "readiness", views.renderReadiness],
  slo: ["Objectives", "error budget", "slo", views.renderSlo],
  backups: ["Backups", "", "status", views.renderBackups],
  throttled: ["Throttled queries and limits", "", "status", views.renderThrottled],
  sessions: ["Sessions now", "lock queues and oldest transactions", "sessions", renderSessions],
  incidents: ["Incidents", "", "incidents", views.renderIncidents],
};

function renderCard(client, id) {
  const [title, subtitle, name, view] = CARDS[id];
  const { data, error } = client.sections[name] ?? {};
  const isStale = Boolean(data) && !client.isFresh(name);
  let body = !error && el("p.soft", "Loading…");
  try {
    if (data) body = view(data, client);
  } catch (failure) {
    reportError(failure);
    body = el("p.bad", "This section cannot be shown. Reload the page if Holdfast has been upgraded.");
  }
  byId(id).classList.toggle("stale", isStale);
  const ageText = data && age(client.measureAgeMs(name));
  const note = isStale ? badge("warn", `Stale: ${ageText}`) : el("span.soft", [subtitle, ageText].filter(Boolean).join(" · "));
  patch(byId(id), el("div.title", el("h2", title), note), el("div", error && el("p.warn", "Could not refresh: ", error)), el("div", body));
}

let rampingProxies = [];

function render(client, actions) {
  Object.keys(CARDS).forEach((id) => renderCard(client, id));
  rampingProxies = views.listRamping(client.sections.traffic?.data ?? [], rampingProxies);
  byId("ramp").hidden = rampingProxies.length === 0;
  const health = views.assess(client);
  byId("hero").className = health[0];
  patch(byId("headline"), views.renderHeadline(health));
  patch(byId("story"), views.renderStory(client));
  document.title = [health[1], client.cluster, "Holdfast"].filter(Boolean).join(" · ");
  const isAlias = client.cluster && !client.canFailOver;
  patch(byId("session"), el("b", client.cluster),
    el("span.source", client.isConnected ? badge("good", `via ${client.agent}`) : badge("warn", `trying ${client.agent}`)),
    el("span.soft", client.isOperator ? "Operator" : "Read-only"), el("button", { "data-sign-out": "" }, "Sign out"),
    isAlias && el("p.warn", `This address depends on one agent. To fail over between agents, open ${Object.values(client.members)[0]}/console.`));
  actions.render();
}

function selectTab(selected) {
  for (const tab of byId("tabs").children) {
    tab.setAttribute("aria-selected", tab === selected);
    byId(tab.getAttribute("aria-controls")).hidden = tab !== selected;
  }
}

function signOut(reason = "") {
  sessionStorage.clear();
  sessionStorage.setItem("reason", reason);
  // The agent that served the page may be gone, so the page is cleared before it is reloaded.
  document.body.replaceChildren(el("main", el("p", "Signed out.")));
  location.reload();
}

/** Show a report in a new tab. The current agent serves the viewer, because the page's own agent may be gone. */
function openReport(client, incident) {
  const viewer = open(`${client.origin}/console/report.html`);
  const report = client.request(`/console/report?incident=${incident}`);
  addEventListener("message", async function deliver({ source }) {
    if (source !== viewer) return;
    removeEventListener("message", deliver);
    viewer.postMessage(await report, "*"); // a sandboxed page has no origin to name
  });
}

async function run(client) {
  const actions = new Actions(client);
  [byId("login").hidden, byId("console").hidden] = [true, false];
  const activity = new Activity(client);
  addEventListener("click", ({ target }) => {
    const { action, report, stop, session, signOut: isLeaving } = target.closest("button")?.dataset ?? {};
    if (target.matches("[role=tab]")) selectTab(target);
    if (action) actions.open(action);
    if (report) openReport(client, report);
    if (stop) confirmStop(client, session, stop);
    if (isLeaving !== undefined) signOut();
  });
  const isSignedIn = () => byId("console") !== null;
  const refresh = () => {
    if (!isSignedIn()) return;
    render(client, actions);
    activity.update();
  };
  refresh();
  setInterval(refresh, POLL_INTERVAL_MS); // data also becomes stale while a poll hangs
  while (isSignedIn()) {
    const started = Date.now();
    await client.poll();
    if (client.isRefused) return signOut("the agents no longer accept the token or the client certificate");
    queueMicrotask(refresh); // an error in it must not end the polling
    const delayMs = client.isConnected ? POLL_INTERVAL_MS - (Date.now() - started) : RETRY_DELAY_MS;
    await new Promise((resolve) => setTimeout(resolve, Math.min(delayMs, POLL_INTERVAL_MS)));
  }
}

function showLogin(reason) {
  byId("login").hidden = false;
  byId("login").querySelector("button").disabled = false;
  patch(byId("login-error"), prose(reason));
  byId("token").focus();
}

async function signIn(token, user) {
  const client = new Client(token, user);
  const refusal = /^[ -~]+$/.test(token) ? await client.signIn() : "a token consists of ASCII characters: paste it again";
  if (refusal) return showLogin(refusal);
  sessionStorage.setItem("login", JSON.stringify([token, user]));
  byId("token").value = "";
  await run(client);
}

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  byId("login").querySelector("button").disabled = true;
  signIn(byId("token").value.trim(), byId("user").value.trim());
});
const saved = sessionStorage.getItem("login");
if (saved) signIn(...JSON.parse(saved));
else showLogin(sessionStorage.getItem("reason"));
sessionStorage.removeItem("reason");
