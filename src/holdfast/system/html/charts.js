// Helpers for the uPlot charts of all reports. The x axis is in seconds, and the colors come from style.css.
const data = JSON.parse(document.getElementById("data").textContent);
const byId = (id) => document.getElementById(id);
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue("--" + name).trim();
const theme = new Proxy({}, { get: (_, name) => color(name) });
const font = "12px system-ui, -apple-system, 'Segoe UI', Roboto, 'Noto Sans', 'DejaVu Sans', sans-serif";
const seconds = (v) => (v > 0 ? "+" : v < 0 ? "−" : "") + Math.abs(+v.toFixed(3)) + " s";
const width = (id) => Math.max(260, byId(id).clientWidth);
const stepped = uPlot.paths.stepped({ align: 1 });
const axis = (extra) => Object.assign({
  stroke: () => theme.soft, font, labelFont: font, grid: { stroke: () => theme.grid, width: 1 }, ticks: { stroke: () => theme.line, width: 1, size: 5 },
}, extra);
const xAxis = (label) => axis({ values: (u, ticks) => ticks.map(seconds), size: 34, space: 70, grid: { show: false }, label });
const charts = [];

// Call build now, and again whenever the width or the color scheme changes. It adds its charts to the array charts.
function drawCharts(build) {
  let pending = 0;
  const draw = () => { charts.splice(0).forEach((u) => u.destroy()); build(); };
  const drawSoon = () => { cancelAnimationFrame(pending); pending = requestAnimationFrame(draw); };
  draw();
  addEventListener("resize", drawSoon);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", drawSoon);
  addEventListener("beforeprint", draw);
}

// Shade the interval data.shaded.
function drawShade(u) {
  const { ctx, bbox } = u;
  const [from, to] = data.shaded.map((s) => Math.min(Math.max(u.valToPos(s, "x", true), bbox.left), bbox.left + bbox.width));
  ctx.save();
  ctx.globalAlpha = 0.18;
  ctx.fillStyle = theme.stall;
  ctx.fillRect(from, bbox.top, to - from, bbox.height);
  ctx.restore();
}

// Draw a labelled line for each of data.marks, which needs 44 pixels of padding above the chart.
function drawMarks(u) {
  const { ctx, bbox } = u;
  const px = devicePixelRatio;
  ctx.save();
  ctx.font = 12 * px + "px system-ui, 'DejaVu Sans', sans-serif";
  ctx.textBaseline = "alphabetic";
  let taken = [-1e9, -1e9, -1e9];
  for (const m of data.marks) {
    const at = u.valToPos(m.at_s, "x", true);
    if (at < bbox.left - 1 || at > bbox.left + bbox.width + 1) continue;
    const width = ctx.measureText(m.label).width;
    const right = at + width + 6 * px > bbox.left + bbox.width;
    const from = right ? at - width - 5 * px : at + 5 * px;
    let row = taken.findIndex((end) => from > end + 6 * px);
    if (row < 0) row = 0;
    taken[row] = from + width;
    const top = bbox.top - (40 - 14 * row) * px;
    ctx.strokeStyle = theme.ink;
    ctx.lineWidth = px;
    ctx.setLineDash([3 * px, 3 * px]);
    ctx.beginPath();
    ctx.moveTo(at, top);
    ctx.lineTo(at, bbox.top + bbox.height);
    ctx.stroke();
    ctx.setLineDash([]);
    ctx.fillStyle = theme.ink;
    ctx.textAlign = "left";
    ctx.fillText(m.label, from, top + 10 * px);
  }
  ctx.restore();
}
