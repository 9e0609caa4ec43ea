// The stored history of a chosen period, and the current sessions, which an operator can stop.

import { Chart, sum } from "./charts.js";
import { age, badge, byId, bytes, clock, count, duration, el, number, patch, prose, rate, sql, timestamp } from "./dom.js";

const REFRESH_MS = 5000;
const REFRESH_MAX_MS = 60_000;
/** The types of wait event from the bottom of a bar to its top, with their colours. */
const TONES = { CPU: "s0", IO: "s3", LWLock: "lwlock", IPC: "s1", Other: "idle", Lock: "bad" };
const PALETTE = ["s0", "s1", "s2", "s3", "lwlock"];
/** The last bound of the proxies' histogram. A higher percentile is reported as this value. */
const LATENCY_MAX_MS = 30_000;
const LISTED_CHANGES_MAX = 4;
const STOPS = {
  cancel: ["Cancel statement", "The statement fails with an error. The session stays connected."],
  terminate: ["Terminate session", "The connection is closed. Its open transaction is rolled back, and its locks are released."],
};

const soft = (...children) => el("p.soft", ...children);
const toneOf = (wait) => TONES[wait.split(":")[0]] ?? TONES.Other;
const nameOf = (share) => share.name || "(none)";
const day = (s) => timestamp(s * 1000).slice(0, 10);
const span = (since, until) => `${day(since)} ${clock(since * 1000)} to ${timestamp(until * 1000).replace(`${day(since)} `, "")}`;
const describeClient = (s) => [s.user && `role ${s.user}`, s.database && `database ${s.database}`, s.application].filter(Boolean).join(" · ");

function renderSession(s, { isBlocker = false, canStop = false } = {}) {
  const state = s.lock ? `waiting ${duration(s.waiting_ms)} for ${s.lock}` : [s.state, s.wait, `${duration(s.transaction_ms)} old`].filter(Boolean).join(" · ");
  return el(`li.depth${Math.min(s.depth, 4)}${isBlocker ? ".blocker" : ""}`,
    el("div", el("p", isBlocker && badge("bad", "Blocker"), s.pid > 0 && el("b", `PID ${s.pid}`, s.similar > 0 && ` and ${s.similar} more`), el("span", state)),
      sql(s.statement), soft([s.state.startsWith("idle") && "last statement", describeClient(s), s.id.split(":")[0]].filter(Boolean).join(" · "))),
    canStop && s.action && el("button", { "data-stop": s.action, "data-session": s.id }, STOPS[s.action][0]));
}

function renderQueue(queue, title, canStop) {
  const omitted = queue.tree.slice(1).reduce((left, s) => left - 1 - s.similar, queue.waiting);
  return el("div.box", el("p", title), el("ul.tree", queue.tree.map((s, i) => renderSession(s, { isBlocker: i === 0, canStop }))),
    omitted > 0 && soft(`${omitted} more are not listed.`));
}

function renderShares(title, shares, describe, tones = []) {
  const row = (share, i) => el("li", el("div", describe(share)),
    el("div", el("p.n", el("b", `${number(share.percent)} %`), el("span.soft", `${share.sessions.toFixed(2)} sessions`)),
      el(`progress.${tones[i] ?? toneOf(share.main_wait || share.name)}`, { max: 100, value: share.percent, "aria-label": "Share of the load" })));
  return el("div", el("h3", title), el("ul.shares", shares.map(row)));
}

function renderMissing({ problems, gaps }) {
  const describe = (node) => {
    const [gap, ...shorter] = gaps.filter((g) => g.node === node).sort((a, b) => b.missing_s - a.missing_s);
    return soft(`${node}: no samples for ${duration(gap.missing_s * 1000)} of ${span(gap.since_s, gap.until_s)}`, shorter.length > 0 && `, and ${count(shorter.length, "shorter gap")}`);
  };
  return el("div", Object.entries(problems).map(([node, text]) => el("p.warn", `${node}: ${text}`)), [...new Set(gaps.map((g) => g.node))].map(describe));
}

/** Return the load's series and rows for a `Chart`: by type of wait event, or else by the names in `slice`. */
function chartLoad({ since_s, step_s, series: loads, gaps, lacks_node = [] }, slice) {
  const series = slice
    ? [...slice.shares.map((share, i) => ({ name: nameOf(share), tone: PALETTE[i] })), { name: "(other or unknown)", tone: "idle" }]
    : Object.entries(TONES).map(([name, tone]) => ({ name, tone }));
  const rows = loads.map((load, i) => {
    const startS = since_s + i * step_s;
    const isPartial = lacks_node[i] || gaps.some((gap) => gap.since_s <= startS && startS < gap.until_s);
    const total = sum(Object.values(load ?? {}));
    if (!load || (isPartial && !total)) return null; // idle standbys say nothing about a primary without samples
    const values = slice ? [...slice.series[i], Math.max(0, total - sum(slice.series[i]))] : series.map(({ name }) => load[name] ?? 0);
    return { values, isPartial };
  });
  return { series, rows };
}

/** Return the series and rows of each chart, by the ID of its card. */
function chartReport(report, slice, nodes) {
  const { traffic, lag_bytes: lags } = report;
  const name = (names, tones = PALETTE) => names.map((name, i) => ({ name, tone: tones[i % tones.length] }));
  const select = (getValues) => traffic.map((point) => point && { values: getValues(point), isPartial: point.is_partial });
  const standbys = [...new Set(lags.flatMap(Object.keys))].sort();
  // Only the primary has no lag. A disconnected standby, which has no sample, is usually the furthest behind.
  const chartLag = (lag) => ({ values: standbys.map((node) => lag[node] ?? null), isPartial: nodes.filter((node) => !(node in lag)).length > 1 });
  return {
    throughput: { series: name(["all", "failed"], ["s0", "bad"]), rows: select((point) => [point.total_per_s, point.failed_per_s]) },
    latency: { series: name(["p50", "p95", "p99"]), rows: select((point) => point.percentiles_ms) },
    lag: { series: name(standbys), rows: lags.map((lag) => (Object.keys(lag).length ? chartLag(lag) : null)) },
    activity: chartLoad(report, slice),
  };
}

/** Return a warning if the event log does not cover the period, because a chart without a mark suggests that nothing happened. */
function describeUnmarked({ since_s, until_s }, client) {
  const { data, since } = client.sections.incidents ?? {};
  if (!data?.changes) return "Failovers are not marked yet";
  if (data.complete_since_ms === null) return "Failovers may be unmarked, because the event log is unavailable";
  const limits = [
    since_s * 1000 < data.complete_since_ms && `before ${timestamp(data.complete_since_ms)}`,
    !client.isFresh("incidents") && since < until_s * 1000 && `after ${timestamp(since)}`,
  ].filter(Boolean);
  return limits.length > 0 && `Failovers ${limits.join(" and ")} are not marked`;
}

function renderPeriod(report, dimension) {
  const slice = report.slices?.[dimension];
  const title = (q) => [el("b", `Up to ${count(q.waiting, "session")} waited on ${q.node}`), el("span.soft", ` · ${span(q.first_s, q.last_s)}`)];
  if (!report.waits.length) return [renderMissing(report), el("p", report.series.some(Boolean) ? "No sample shows an active session." : "There are no samples of this period.")];
  return [
    renderMissing(report),
    el("div.loads",
      slice ? renderShares(`Load by ${dimension}`, slice.shares, (share) => el("bdi", nameOf(share)), PALETTE) : renderShares("Load by wait event", report.waits, (w) => w.name),
      renderShares("Load by query", report.queries, (q) => [sql(q.name), soft(`${describeClient(q)} · mostly ${q.main_wait}`)])),
    el("h3", "Lock queues in this period"),
    el("div", report.queues.length ? report.queues.map((q) => renderQueue(q, title(q), false)) : soft("No sample shows a lock queue.")),
  ];
}

export function renderSessions({ queues, oldest, problems, ages_s = {} }, client) {
  const verb = client.isFresh("sessions") ? "has" : "had";
  const describe = (node) => (node in ages_s
    ? `The sessions of ${node} are ${age(1000 * ages_s[node] + Date.now() - client.sections.sessions.at)}` : `${node} is not included`);
  const unknown = Object.keys(problems);
  return [
    el("div", unknown.map((node) => el("p.warn", `${describe(node)}: ${problems[node]}`))),
    queues.map((q) => renderQueue(q, el("b", `${count(q.waiting, "session")} waiting on ${q.node}`), client.isOperator)),
    oldest.length > 0 && el("ul.tree", oldest.map((s) => renderSession(s, { canStop: client.isOperator }))),
    queues.length + oldest.length === 0 && soft(`No ${unknown.length ? "other " : ""}node ${verb} a lock queue, or a transaction older than a second.`),
  ];
}

/** Ask for confirmation. The ID names one transaction, so the agent refuses it if the session has moved on meanwhile. */
export async function confirmStop(client, session, action) {
  const [node, pid] = session.split(":");
  const [label, consequence] = STOPS[action];
  const send = (options) => client.request("/activity/stop", { origin: client.findOrigin(node), body: { session, action, ...options } });
  const details = el("div.box", "Checking the session…");
  const result = el("p", { role: "alert" });
  const close = el("button", { autofocus: "" }, "Close");
  const confirm = el("button.main", { disabled: "" }, label);
  const dialog = el("dialog", { "aria-label": label }, el("h2", `${label}: PID ${pid} on ${node}?`), el("p", consequence), details, result, el("div.buttons", close, confirm));
  const finish = ({ ok, status, message }) => {
    result.className = ok ? "good" : "bad";
    patch(result, prose(status ? message : `${message}. Check the session before you try again`));
    confirm.remove();
    close.focus();
  };
  close.onclick = () => dialog.close();
  dialog.onclose = () => dialog.remove();
  confirm.onclick = async () => {
    confirm.disabled = true;
    finish(await send());
  };
  document.body.append(dialog);
  dialog.showModal();
  const check = await send({ dry_run: true });
  details.hidden = !check.ok;
  if (!check.ok) return finish(check);
  const [state, statement] = check.message.split("\n");
  patch(details, el("p", prose(state)), sql(statement));
  confirm.disabled = false;
}

export class Activity {
  #report = null;
  /** The period that was selected in the chart, in Unix seconds. */
  #zoom = null;
  /** The time of the last successful request for the selected period. */
  #loadedAt = null;
  #requests = 0;
  #timer;
  #charts;
  #origin;
  #incidents;

  constructor(client) {
    this.client = client;
    const onZoom = (period) => this.#select(period);
    this.#charts = {
      throughput: new Chart("throughput", { onZoom, format: rate, minTop: 4 }),
      latency: new Chart("latency", { onZoom, format: (ms) => `${ms >= LATENCY_MAX_MS ? "≥ " : ""}${duration(ms)}`, isLogarithmic: true }),
      lag: new Chart("lag", { onZoom, format: bytes, minTop: 4096, isBinary: true }),
      activity: new Chart("activity", { onZoom, isStacked: true }),
    };
    byId("activity-slice").onchange = () => this.#render();
    byId("activity-period").onchange = byId("activity-at").onchange = () => this.#select(null);
    byId("activity-reset").onclick = () => {
      if (!this.#zoom) byId("activity-at").value = "";
      this.#select(null);
    };
    this.#select(null);
  }

  /** Follow a poll. A request to the previous agent may hang, so it is repeated at the present one. */
  update() {
    if (this.client.isConnected && this.client.origin !== this.#origin) this.#load();
    if (this.client.sections.incidents?.data !== this.#incidents) this.#render();
    patch(byId("history-unmarked"), this.#report && describeUnmarked(this.#report, this.client));
  }

  #select(zoom) {
    this.#zoom = zoom;
    this.#loadedAt = null;
    byId("activity-reset").hidden = !zoom && !byId("activity-at").value;
    patch(byId("activity-reset"), zoom ? "Zoom out" : "Back to now");
    patch(byId("activity-span"), "Loading…");
    this.#load();
  }

  async #load() {
    clearTimeout(this.#timer);
    if (!byId("activity")) return; // signed out
    const request = ++this.#requests;
    this.#origin = this.client.origin;
    const length = Number(byId("activity-period").value);
    const sentAt = Date.now();
    const now = 10 * Math.ceil(sentAt / 10_000); // viewers that wait for the same period share one report
    const end = byId("activity-at").value ? byId("activity-at").valueAsNumber / 1000 + length / 2 : now;
    const [since, until] = (this.#zoom ?? [end - length, end]).map(Math.round);
    const { report, message } = await this.client.request(`/console/activity?since_s=${since}&until_s=${until}`, { timeoutMs: 65_000 });
    if (request !== this.#requests || !byId("activity")) return;
    const isFinal = report && until < now - 60 && !Object.keys(report.problems).length;
    // A long period takes longer to sum, and changes less. A slow agent is asked less often.
    const delayMs = report && until - since > 900 ? REFRESH_MAX_MS : Math.max(REFRESH_MS, 2 * (Date.now() - sentAt));
    if (!isFinal) this.#timer = setTimeout(() => this.#load(), Math.min(delayMs, REFRESH_MAX_MS));
    const isStale = !report && this.#loadedAt !== null;
    patch(byId("history-error"), !report && [`Could not refresh${isStale ? ` since ${timestamp(this.#loadedAt)}` : ""}: `, message]);
    Object.keys(this.#charts).forEach((id) => byId(id).classList.toggle("stale", isStale));
    if (isStale) return;
    this.#loadedAt = report ? sentAt : null;
    this.#report = report;
    patch(byId("activity-span"), report && span(report.since_s, report.until_s));
    this.#render();
  }

  #render() {
    const report = this.#report;
    const { since_s, until_s, step_s } = report ?? {};
    const dimension = byId("activity-slice").value;
    this.#incidents = this.client.sections.incidents?.data;
    const changes = (this.#incidents?.changes ?? []).filter(({ at_ms }) => since_s * 1000 <= at_ms && at_ms <= until_s * 1000);
    const describe = ({ at_ms, kind, primary }) => el("li", el("span.chip.change"), el("b", kind, primary && ` to ${primary}`), ` at ${timestamp(at_ms)}`);
    patch(byId("history-changes"), changes.slice(-LISTED_CHANGES_MAX).map(describe),
      changes.length > LISTED_CHANGES_MAX && el("li", `and ${changes.length - LISTED_CHANGES_MAX} earlier`),
      el("li", el("span.chip.gap"), "no samples"), el("li", "Drag across a chart to zoom in"));
    patch(byId("activity-report"), report && renderPeriod(report, dimension));
    const nodes = Object.keys(this.client.members).filter((name) => !this.client.witnesses.includes(name));
    const views = report && chartReport(report, report.slices?.[dimension], nodes);
    for (const [id, chart] of Object.entries(this.#charts)) chart.show({ since_s, until_s, step_s, changes, series: [], rows: [], ...views?.[id] });
  }
}
