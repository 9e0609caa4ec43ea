// Charts of an activity report. They share its period, hatch the times without samples, and mark changes of the primary.

import { byId, clock, el, number, patch, timestamp } from "./dom.js";

/** The time at the end of a period whose samples may not have been stored yet. */
const STORAGE_DELAY_S = 30;
const DASHES = [[], [6, 3], [2, 3]];
const TIME_STEPS_S = [10, 30, 60, 120, 300, 600, 1800, 3600, 7200, 21_600, 43_200, 86_400, 259_200];
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`);
const formatTime = (s, stepS) => (stepS >= 21_600 ? timestamp(s * 1000).slice(5, 16) : clock(s * 1000).slice(0, stepS >= 60 ? 5 : 8));

export const sum = (values) => values.reduce((a, b) => a + b, 0);

export class Chart {
  /**
   * The period (`since_s`, `until_s`, `step_s`), the `changes` of the primary, the `series` (`name`, `tone`), and for each
   * interval a row: null without samples, or `values` in the order of the series, and `isPartial`.
   */
  #view = { series: [], rows: [], changes: [] };
  #options;
  #legend;
  #plot;

  constructor(id, options) {
    this.#options = { format: (value) => number(value, 2), minTop: 1, ...options };
    this.#legend = byId(id).querySelector(".legend");
    this.#plot = this.#createPlot(byId(id).querySelector(".plot"));
  }

  show(view) {
    this.#view = view;
    // The plot needs only the height of each row. The series are drawn here, because their number changes.
    const measure = this.#options.isStacked ? sum : (values) => Math.max(0, ...values) || null;
    this.#plot.setData([view.rows.map((_, i) => view.since_s + (i + 0.5) * view.step_s), view.rows.map((row) => row && measure(row.values))]);
    this.#renderLegend();
  }

  /** Show the values under the pointer, or else the last ones, with their time. Those before a gap are not current. */
  #renderLegend() {
    const { since_s, step_s, series, rows } = this.#view;
    const last = Math.max(rows.findLastIndex(Boolean), rows.length - 1 - Math.ceil(STORAGE_DELAY_S / (step_s ?? 1)));
    const index = this.#plot?.cursor.idx ?? last;
    const row = rows[index];
    const item = ({ name, tone }, i) =>
      el("li", el(this.#options.isStacked ? `span.chip.${tone}` : `span.swatch.${tone}.dash${i % 3}`), el("bdi", name), row && el("b", ` ${this.#options.format(row.values[i])}`));
    const state = !row ? "no samples" : row.isPartial ? "incomplete" : "";
    patch(this.#legend, series.map(item), el("li.time", state, index >= 0 && rows.length > 0 && ` at ${formatTime(since_s + index * step_s, step_s > 60 ? Infinity : step_s)}`));
  }

  #draw(u) {
    const { since_s, step_s } = this.#view;
    const x = (index) => Math.round(u.valToPos(since_s + index * step_s, "x", true));
    const y = (value) => Math.round(u.valToPos(value, "y", true));
    for (const layer of [this.#drawGaps, this.#options.isStacked ? this.#drawBars : this.#drawLines, this.#drawChanges]) {
      u.ctx.save();
      layer.call(this, u, x, y);
      u.ctx.restore();
    }
  }

  /** Hatch an interval without samples, and the top of one that lacks some. */
  #drawGaps({ ctx, bbox }, x) {
    const missing = new Path2D();
    this.#view.rows.forEach((row, i) => {
      if (!row || row.isPartial) missing.rect(x(i), bbox.top, x(i + 1) - x(i), row ? bbox.height / 12 : bbox.height);
    });
    ctx.clip(missing);
    ctx.beginPath();
    for (let left = bbox.left - bbox.height; left < bbox.left + bbox.width; left += 8 * devicePixelRatio) {
      ctx.moveTo(left, bbox.top + bbox.height);
      ctx.lineTo(left + bbox.height, bbox.top);
    }
    Object.assign(ctx, { strokeStyle: color("edge"), lineWidth: devicePixelRatio, globalAlpha: 0.45 }).stroke();
  }

  #drawBars({ ctx }, x, y) {
    const colors = this.#view.series.map(({ tone }) => color(tone));
    this.#view.rows.forEach((row, i) => {
      const width = x(i + 1) - x(i);
      let base = 0;
      row?.values.forEach((value, n) => {
        ctx.fillStyle = colors[n];
        ctx.fillRect(x(i), y(base + value), width > 4 ? width - 1 : width, y(base) - y(base + value));
        base += value;
      });
    });
  }

  /** Draw a step for each interval, so that no line crosses a gap and a single value is visible. */
  #drawLines({ ctx }, x, y) {
    this.#view.series.forEach(({ tone }, n) => {
      const values = this.#view.rows.map((row) => row?.values[n] ?? null);
      ctx.beginPath();
      values.forEach((value, i) => {
        if (value === null) return;
        if (values[i - 1] === null) ctx.moveTo(x(i), y(value));
        else ctx.lineTo(x(i), y(value));
        ctx.lineTo(x(i + 1), y(value));
      });
      ctx.setLineDash(DASHES[n % 3].map((length) => length * devicePixelRatio));
      Object.assign(ctx, { strokeStyle: color(tone), lineWidth: 1.75 * devicePixelRatio }).stroke();
    });
  }

  #drawChanges(u) {
    const { ctx, bbox } = u;
    Object.assign(ctx, { fillStyle: color("ink"), font: `600 ${11 * devicePixelRatio}px system-ui, sans-serif`, textAlign: "left", textBaseline: "top" });
    let freeFrom = 0;
    for (const { at_ms, kind } of this.#view.changes) {
      const position = Math.round(u.valToPos(at_ms / 1000, "x", true));
      ctx.fillRect(position, bbox.top - 4 * devicePixelRatio, devicePixelRatio, bbox.height + 4 * devicePixelRatio);
      const { width } = ctx.measureText(`${kind} `);
      const left = Math.min(position - width / 2, ctx.canvas.width - width);
      if (left < freeFrom) continue;
      ctx.fillText(kind, left, devicePixelRatio);
      freeFrom = left + width;
    }
  }

  #createPlot(target) {
    const { format, minTop, isLogarithmic, isBinary, onZoom } = this.#options;
    const size = () => ({ width: Math.max(200, target.clientWidth), height: Math.max(100, target.clientHeight) });
    const axis = { stroke: () => color("soft"), font: "11px system-ui, sans-serif", ticks: { show: false }, grid: { stroke: () => color("grid"), width: 1 } };
    const y = isLogarithmic
      ? { distr: 3, range: (_, min, max) => [0.1, 10 ** Math.ceil(Math.log10(Math.max(max ?? 0, 10)))] }
      : { range: (_, min, max) => [0, Math.max(minTop, 1.15 * (max ?? 0))] };
    const decades = isLogarithmic && { splits: (_, i, min, max) => [0.1, 1, 10, 100, 1e3, 1e4].filter((v) => v <= max), filter: (_, s) => s };
    const powersOfTwo = isBinary && { incrs: Array.from({ length: 50 }, (_, i) => 2 ** i) };
    const zoomIn = (u) => {
      const { left, width } = u.select;
      u.setSelect({ width: 0, height: 0 }, false);
      if (width > 3) onZoom([Math.floor(u.posToVal(left, "x")), Math.ceil(u.posToVal(left + width, "x"))]);
    };
    const plot = new uPlot({
      ...size(),
      padding: [18, 26, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { setScale: false }, points: { show: false } },
      hooks: { draw: [(u) => this.#draw(u)], setCursor: [() => this.#renderLegend()], setSelect: [zoomIn] },
      scales: { x: { time: false, range: () => [this.#view.since_s ?? null, this.#view.until_s ?? null] }, y },
      series: [{}, { paths: () => null, points: { show: false } }],
      axes: [
        { ...axis, size: 24, space: 72, incrs: TIME_STEPS_S, values: (_, ticks, i, space, stepS) => ticks.map((s) => formatTime(s, stepS)) },
        { ...axis, size: 56, space: 26, values: (_, ticks) => ticks.map((value) => format(value)), ...powersOfTwo, ...decades },
      ],
    }, [[], []], target);
    new ResizeObserver(() => plot.setSize(size())).observe(target);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw());
    return plot;
  }
}
