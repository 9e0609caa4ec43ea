// The activity card: the load of a chosen period, its lock queues, and the current sessions, which an operator can stop.

import { age, badge, byId, clock, count, duration, el, number, patch, prose, sql, timestamp } from "./dom.js";

const REFRESH_MS = 5000;
/** The types of wait event from the bottom of a bar to its top, with their colours. */
const TONES = { CPU: "s0", IO: "s3", LWLock: "lwlock", IPC: "s1", Other: "idle", Lock: "bad" };
const STOPS = {
  cancel: ["Cancel statement", "The statement fails with an error. The session stays connected."],
  terminate: ["Terminate session", "The connection is closed. Its open transaction is rolled back, and its locks are released."],
};

const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const soft = (...children) => el("p.soft", ...children);
const toneOf = (wait) => TONES[wait.split(":")[0]] ?? TONES.Other;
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

function renderShares(title, shares, describe) {
  const row = (share) => el("li", el("div", describe(share)),
    el("div", el("p.n", el("b", `${number(share.percent)} %`), el("span.soft", `${share.sessions.toFixed(2)} sessions`)),
      el(`progress.${toneOf(share.main_wait || share.name)}`, { max: 100, value: share.percent, "aria-label": "Share of the load" })));
  return el("div", el("h3", title), el("ul.shares", shares.map(row)));
}

function renderMissing({ problems, gaps }) {
  const describe = (node) => {
    const [gap, ...shorter] = gaps.filter((g) => g.node === node).sort((a, b) => b.missing_s - a.missing_s);
    return soft(`${node}: no samples for ${duration(gap.missing_s * 1000)} of ${span(gap.since_s, gap.until_s)}`, shorter.length > 0 && `, and ${count(shorter.length, "shorter gap")}`);
  };
  return el("div", Object.entries(problems).map(([node, text]) => el("p.warn", `${node}: ${text}`)), [...new Set(gaps.map((g) => g.node))].map(describe));
}

function renderPeriod(report) {
  const title = (q) => [el("b", `Up to ${count(q.waiting, "session")} waited on ${q.node}`), el("span.soft", ` · ${span(q.first_s, q.last_s)}`)];
  if (!report.waits.length) return [renderMissing(report), el("p", report.series.some(Boolean) ? "No sample shows an active session." : "There are no samples of this period.")];
  return [
    renderMissing(report),
    el("h3", "Lock queues in this period"),
    el("div", report.queues.length ? report.queues.map((q) => renderQueue(q, title(q), false)) : soft("No sample shows a lock queue.")),
    el("div.loads", renderShares("Load by wait event", report.waits, (w) => w.name),
      renderShares("Load by query", report.queries, (q) => [sql(q.name), soft(`${describeClient(q)} · mostly ${q.main_wait}`)])),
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

  constructor(client) {
    this.client = client;
    this.plot = this.#createPlot(byId("activity-plot"));
    byId("activity-period").onchange = byId("activity-at").onchange = () => this.#select(null);
    byId("activity-reset").onclick = () => {
      if (!this.#zoom) byId("activity-at").value = "";
      this.#select(null);
    };
    this.#select(null);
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
    const length = Number(byId("activity-period").value);
    const now = Math.ceil(Date.now() / 1000);
    const end = byId("activity-at").value ? byId("activity-at").valueAsNumber / 1000 + length / 2 : now;
    const [since, until] = (this.#zoom ?? [end - length, end]).map(Math.round);
    const { report, message } = await this.client.request(`/console/activity?since_s=${since}&until_s=${until}`, { timeoutMs: 65_000 });
    if (request !== this.#requests || !byId("activity")) return;
    const isFinal = report && until < now - 60 && !Object.keys(report.problems).length;
    // A long period takes longer to sum, and changes less.
    if (!isFinal) this.#timer = setTimeout(() => this.#load(), report && until - since > 900 ? 12 * REFRESH_MS : REFRESH_MS);
    if (!report && this.#loadedAt) {
      const warning = el("p.warn", `Could not refresh since ${timestamp(this.#loadedAt)}: `, message);
      return patch(byId("activity-report"), warning, renderPeriod(this.#report));
    }
    this.#loadedAt = report ? now * 1000 : null;
    this.#report = report;
    patch(byId("activity-span"), report && span(report.since_s, report.until_s));
    patch(byId("activity-report"), report ? renderPeriod(report) : el("p.warn", "Could not refresh: ", message));
    byId("activity-plot").hidden = !report;
    const sum = (load) => Object.values(load ?? {}).reduce((a, b) => a + b, 0);
    if (report) this.plot.setData([report.series.map((_, i) => report.since_s + (i + 0.5) * report.step_s), report.series.map(sum)]);
    this.#renderLegend();
  }

  #renderLegend() {
    const report = this.#report;
    const index = this.plot?.cursor.idx;
    const load = report?.series[index];
    const item = ([kind, tone]) => el("li", el(`span.chip.${tone}`), kind, load && el("b", ` ${number(load[kind] ?? 0, 1)}`));
    patch(byId("activity-legend"), report && [Object.entries(TONES).map(item), el("li", el("span.chip.gap"), "No samples"),
      el("li", load === undefined ? "Drag to zoom in" : `at ${timestamp((report.since_s + index * report.step_s) * 1000)}`)]);
  }

  /** Draw the stacked bars. An interval without samples is hatched, and one that lacks some has a hatched top. */
  #draw(u) {
    if (!this.#report) return;
    const { since_s, step_s, series, gaps } = this.#report;
    const { ctx, bbox } = u;
    const x = (s) => Math.round(u.valToPos(s, "x", true));
    const y = (value) => Math.round(u.valToPos(value, "y", true));
    const missing = new Path2D();
    ctx.save();
    series.forEach((load, i) => {
      const left = x(since_s + i * step_s);
      const width = x(since_s + (i + 1) * step_s) - left;
      if (!load) return missing.rect(left, bbox.top, width, bbox.height);
      let base = 0;
      for (const [kind, tone] of Object.entries(TONES).filter(([kind]) => load[kind])) {
        ctx.fillStyle = color(tone);
        ctx.fillRect(left, y(base + load[kind]), width > 4 ? width - 1 : width, y(base) - y(base + load[kind]));
        base += load[kind];
      }
    });
    gaps.forEach((gap) => missing.rect(x(gap.since_s), bbox.top, x(gap.until_s) - x(gap.since_s), bbox.height / 12));
    ctx.clip(missing);
    ctx.beginPath();
    for (let left = bbox.left - bbox.height; left < bbox.left + bbox.width; left += 8 * devicePixelRatio) {
      ctx.moveTo(left, bbox.top + bbox.height);
      ctx.lineTo(left + bbox.height, bbox.top);
    }
    Object.assign(ctx, { strokeStyle: color("edge"), lineWidth: devicePixelRatio, globalAlpha: 0.45 }).stroke();
    ctx.restore();
  }

  #createPlot(target) {
    const size = () => ({ width: Math.max(200, target.clientWidth), height: 190 });
    const axis = { stroke: () => color("soft"), font: "11px system-ui, sans-serif", ticks: { show: false }, grid: { stroke: () => color("grid"), width: 1 } };
    const label = (s, step) => (step >= 21_600 ? timestamp(s * 1000).slice(5, 16) : clock(s * 1000).slice(0, step >= 60 ? 5 : 8));
    const zoomIn = (u) => {
      const { left, width } = u.select;
      u.setSelect({ width: 0, height: 0 }, false);
      if (width > 3) this.#select([Math.floor(u.posToVal(left, "x")), Math.ceil(u.posToVal(left + width, "x"))]);
    };
    const plot = new uPlot({
      ...size(),
      padding: [8, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { setScale: false }, points: { show: false } },
      hooks: { draw: [(u) => this.#draw(u)], setCursor: [() => this.#renderLegend()], setSelect: [zoomIn] },
      scales: {
        x: { time: false, range: () => [this.#report?.since_s ?? null, this.#report?.until_s ?? null] },
        y: { range: (_, min, max) => [0, Math.max(1, 1.15 * (max ?? 0))] },
      },
      series: [{}, { paths: () => null, points: { show: false } }],
      axes: [
        { ...axis, size: 24, space: 80, incrs: [10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, 86_400, 259_200], values: (_, ticks, i, space, step) => ticks.map((s) => label(s, step)) },
        { ...axis, size: 40, space: 30 },
      ],
    }, [[], []], target);
    new ResizeObserver(() => plot.setSize(size())).observe(target);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw());
    return plot;
  }
}
