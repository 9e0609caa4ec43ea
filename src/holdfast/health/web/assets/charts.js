// Time series that the page has collected since it was opened. Prometheus stores the real history.

import { byId, bytes, clock, duration, el, rate } from "./dom.js";

const [MIN_WINDOW_S, MAX_WINDOW_S] = [60, 900];
/** Samples further apart than this are not joined by a line. */
const MAX_GAP_S = 5;
const DASHES = [[], [6, 3], [2, 3]];
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);

/** Estimate a quantile in milliseconds as Prometheus does: linearly within its bucket, and at most the last bound. */
export function quantile(q, boundsS, counts) {
  let rank = q * counts.reduce((sum, n) => sum + n, 0);
  if (!rank) return null;
  for (const [i, bound] of boundsS.entries()) {
    const lower = boundsS[i - 1] ?? 0;
    if (rank <= counts[i]) return 1000 * (lower + ((bound - lower) * rank) / counts[i]);
    rank -= counts[i];
  }
  return 1000 * boundsS.at(-1);
}

/** Return the increase of the counters between two samples, or null. A proxy that has restarted is left out. */
export function subtract(now, before) {
  let total = null;
  for (const proxy of now) {
    const earlier = before.find(({ name }) => name === proxy.name);
    if (!proxy.counts || !earlier?.counts || proxy.counts.some((n, i) => n < earlier.counts[i])) continue;
    total ??= { boundsS: proxy.bounds_s, counts: proxy.counts.map(() => 0), failed: 0 };
    proxy.counts.forEach((n, i) => (total.counts[i] += n - earlier.counts[i]));
    total.failed += proxy.failed - earlier.failed;
  }
  return total;
}

class Chart {
  /** Pairs of a time in seconds and the values by series. */
  points = [];
  names = [];

  constructor(id, format, { isLogarithmic = false, minTop = 1 } = {}) {
    Object.assign(this, { id, format, isLogarithmic, minTop, target: byId(id).querySelector(".plot") });
    this.target.setAttribute("role", "img");
    this.target.setAttribute("aria-label", `Chart of ${id} over time. The current values precede it.`);
    new ResizeObserver(() => this.plot?.setSize(this.size)).observe(this.target);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.plot?.redraw());
  }

  get size() {
    return { width: this.target.clientWidth, height: 150 };
  }

  add(atMs, values) {
    const [atS, lastS] = [atMs / 1000, this.points.at(-1)?.[0]];
    if (atS - lastS > MAX_GAP_S) this.points.push([lastS + 1, {}]);
    this.points = [...this.points.filter(([s]) => s > atS - MAX_WINDOW_S && s < atS), [atS, values]];
    const names = Object.keys(values);
    if (names.length && names.join() !== this.names.join()) this.#create(names);
  }

  draw() {
    this.plot?.setData([this.points.map(([s]) => s), ...this.names.map((n) => this.points.map(([, v]) => v[n] ?? null))]);
  }

  #tone(name, i) {
    return name === "failed" ? "bad" : `s${i % 4}`;
  }

  /** Return the values under the pointer, or else the newest ones. */
  renderLegend() {
    const pointed = this.points[this.plot?.cursor.idx];
    const values = (pointed ?? this.points.at(-1))?.[1] ?? {};
    const item = (name, i) =>
      el("li", el(`span.swatch.${this.#tone(name, i)}.dash${i % 3}`), `${name} `, el("b", this.format(values[name])));
    return el("ul.legend", this.names.map(item), pointed && el("li", `at ${clock(pointed[0] * 1000)}`));
  }

  #create(names) {
    this.plot?.destroy();
    this.names = names;
    const axis = { stroke: () => color("soft"), font: "11px system-ui, sans-serif", ticks: { show: false } };
    axis.grid = { stroke: () => color("grid"), width: 1 };
    const power = (round, value) => 10 ** round(Math.log10(value));
    const y = this.isLogarithmic
      ? { distr: 3, range: (_, min, max) => [power(Math.floor, Math.min(min ?? 1, 1)), power(Math.ceil, Math.max(max ?? 0, 10))] }
      : { range: (_, min, max) => [0, Math.max(this.minTop, 1.1 * (max ?? 0))] };
    const decades = { splits: (_, i, min, max) => [1e-3, 0.01, 0.1, 1, 10, 100, 1e3, 1e4, 1e5].filter((v) => v >= min && v <= max), filter: (_, s) => s };
    const steps = this.format === bytes && { incrs: Array.from({ length: 50 }, (_, i) => 2 ** i) };
    const visibleRange = (_, min) => {
      const nowS = Date.now() / 1000;
      return [Math.max(nowS - MAX_WINDOW_S, Math.min(min ?? nowS, nowS - MIN_WINDOW_S)), nowS];
    };
    const line = (name, i) => ({ stroke: () => color(this.#tone(name, i)), width: 1.75, dash: DASHES[i % 3], points: { show: false } });
    const options = {
      ...this.size,
      padding: [8, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, points: { show: false } },
      hooks: { setCursor: [() => dispatchEvent(new Event("chartcursor"))] },
      scales: { x: { time: false, range: visibleRange }, y },
      series: [{}, ...names.map(line)],
      axes: [
        { ...axis, size: 24, space: 72, incrs: [15, 30, 60, 120, 300, 600], values: (_, ticks) => ticks.map((s) => clock(s * 1000)) },
        { ...axis, size: 56, space: 26, values: (_, ticks) => ticks.map(this.format), ...steps, ...(this.isLogarithmic && decades) },
      ],
    };
    this.plot = new uPlot(options, [[], ...names.map(() => [])], this.target);
  }
}

export class History {
  throughput = new Chart("throughput", rate, { minTop: 4 });
  latency = new Chart("latency", duration, { isLogarithmic: true });
  lag = new Chart("lag", bytes, { minTop: 4096 });
  #last = {};

  /** Add the samples that are new, and draw the charts. */
  update({ traffic, status }) {
    const before = this.#last.traffic;
    if (traffic?.data && before?.data && traffic.at > before.at) {
      const [delta, seconds] = [subtract(traffic.data, before.data), (traffic.at - before.at) / 1000];
      const total = delta?.counts.reduce((sum, n) => sum + n, 0);
      const percentiles = [50, 95, 99].map((p) => [`p${p}`, delta && quantile(p / 100, delta.boundsS, delta.counts)]);
      this.throughput.add(traffic.at, { all: delta && total / seconds, failed: delta && delta.failed / seconds });
      this.latency.add(traffic.at, Object.fromEntries(percentiles));
    }
    if (status?.data && status.at > (this.#last.status?.at ?? 0)) {
      const shown = status.data.nodes.filter((node) => node.lag_bytes !== null || this.lag.names.includes(node.name));
      this.lag.add(status.at, Object.fromEntries(shown.map((node) => [node.name, node.lag_bytes])));
    }
    this.#last = { traffic: { ...traffic }, status: { ...status } };
    for (const chart of [this.throughput, this.latency, this.lag]) chart.draw();
  }
}
