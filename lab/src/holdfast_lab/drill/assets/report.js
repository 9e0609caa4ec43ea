(() => {
  const plain = (v) => (v == null ? "–" : v >= 100 ? Math.round(v).toString() : (+v.toFixed(1)).toString());

  // Draw a band per failover phase, or the shaded interval if there are no phases.
  function drawPhases(u, withNumbers) {
    const { ctx, bbox } = u;
    const px = devicePixelRatio;
    const x = (s) => Math.min(Math.max(u.valToPos(s, "x", true), bbox.left), bbox.left + bbox.width);
    if (!data.phases.length && data.shaded) drawShade(u);
    ctx.save();
    data.phases.forEach((p) => {
      if (p.ms <= 0) return;
      ctx.globalAlpha = 0.42;
      ctx.fillStyle = theme["p" + p.number];
      ctx.fillRect(x(p.from_s), bbox.top, Math.max(x(p.to_s) - x(p.from_s), px), bbox.height);
      ctx.globalAlpha = 0.7;
      ctx.fillRect(x(p.to_s) - px / 2, bbox.top, px, bbox.height);
    });
    ctx.globalAlpha = 1;
    if (withNumbers) drawNumbers(u, ctx, bbox, px, x);
    ctx.restore();
  }

  function drawNumbers(u, ctx, bbox, px, x) {
    const r = 9 * px, gap = 3 * px, y = bbox.top - 22 * px;
    const shown = data.phases.map((p) => ({ p, at: (x(p.from_s) + x(p.to_s)) / 2 })).filter((n) => n.p.ms > 0);
    if (!shown.length) return;
    const inView = shown.filter((n) => n.p.to_s >= u.scales.x.min && n.p.from_s <= u.scales.x.max);
    if (!inView.length) return;
    // Spread overlapping labels around their common center, keeping their order.
    let xs = inView.map((n) => n.at);
    for (let k = 1; k < xs.length; k++) xs[k] = Math.max(xs[k], xs[k - 1] + 2 * r + gap);
    const shift = (xs.reduce((a, b) => a + b, 0) - inView.reduce((a, n) => a + n.at, 0)) / xs.length;
    xs = xs.map((v) => v - shift);
    const over = Math.max(0, bbox.left + r - xs[0]);
    xs = xs.map((v) => v + over);
    ctx.textAlign = "center";
    ctx.textBaseline = "middle";
    ctx.font = "bold " + 11 * px + "px system-ui, 'DejaVu Sans', sans-serif";
    inView.forEach((n, k) => {
      ctx.strokeStyle = theme.soft;
      ctx.lineWidth = px;
      ctx.beginPath();
      ctx.moveTo(xs[k], y + r);
      ctx.lineTo(n.at, bbox.top);
      ctx.stroke();
      ctx.fillStyle = theme["p" + n.p.number];
      ctx.beginPath();
      ctx.arc(xs[k], y, r, 0, 2 * Math.PI);
      ctx.fill();
      ctx.fillStyle = theme["on-phase"];
      ctx.fillText(n.p.number, xs[k], y + px * 0.5);
    });
    ctx.font = 12 * px + "px system-ui, 'DejaVu Sans', sans-serif";
    ctx.fillStyle = theme.ink;
    const last = xs[xs.length - 1] + r + 8 * px;
    const text = data.stall_text;
    if (last + ctx.measureText(text).width < bbox.left + bbox.width) {
      ctx.textAlign = "left";
      ctx.fillText(text, last, y);
    }
  }

  function drawFailed(u) {
    const { ctx, bbox } = u;
    const px = devicePixelRatio;
    ctx.save();
    ctx.strokeStyle = theme.bad;
    ctx.lineWidth = 2 * px;
    data.detail.failed.forEach((n, i) => {
      if (!n) return;
      const x = u.valToPos(data.detail.at_s[i], "x", true), y = bbox.top + bbox.height - 9 * px, d = 4 * px;
      if (x < bbox.left || x > bbox.left + bbox.width) return;
      ctx.beginPath();
      ctx.moveTo(x - d, y - d); ctx.lineTo(x + d, y + d);
      ctx.moveTo(x + d, y - d); ctx.lineTo(x - d, y + d);
      ctx.stroke();
    });
    ctx.restore();
  }

  const decades = (u, ticks) => ticks.map((v) => (Math.abs(Math.log10(v) % 1) < 1e-9 ? v : null));

  // Convert bucket midpoints to bucket edges for a step chart.
  function steps(series) {
    const half = series.bucket_ms / 2000, last = series.at_s.length - 1;
    const extend = (ys) => [...ys, ys[last]];
    return [[...series.at_s.map((x) => x - half), series.at_s[last] + half], extend(series.writes_per_s), extend(series.reads_per_s)];
  }

  function readout(u) {
    const c = data.detail, i = u.cursor.idx == null ? null : Math.min(Math.max(u.cursor.idx - 1, 0), c.at_s.length - 1);
    byId("readout").textContent = i == null ? "Hover over a chart to see its values." :
      `${seconds(c.at_s[i])}: ${plain(c.writes_per_s[i])} writes/s, ${plain(c.reads_per_s[i])} reads/s, ` +
      `median latency ${plain(c.latency_p50_ms[i])} ms, maximum ${plain(c.latency_max_ms[i])} ms` +
      (c.failed[i] ? `, ${c.failed[i]} not acknowledged` : "");
  }

  const rateScale = { range: (u, a, b) => [0, Math.max(10, b * 1.12)] };
  const logAxis = () => axis({ size: 46, filter: decades, grid: { stroke: () => theme.grid, width: 1, filter: decades },
    values: (u, ticks) => ticks.map((v) => (v == null ? "" : String(v))) });

  function buildComparison({ off, on }) {
    for (const [key, y, yAxis] of [["tps", rateScale, axis({ size: 46 })], ["p99_ms", { distr: 3, log: 10 }, logAxis()]])
      charts.push(new uPlot({
        legend: { show: false }, cursor: { show: false }, width: width(key), height: 200, padding: [8, 20, 0, 0],
        scales: { x: { time: false }, y }, axes: [xAxis(), yAxis],
        series: [{}, { stroke: theme.bad, width: 2, dash: [5, 4], points: { show: false } },
          { stroke: theme.writes, width: 3, points: { show: false } }],
        hooks: { drawAxes: [(u) => drawPhases(u, false)] },
      }, [off.at_s, off[key], on[key]], byId(key)));
  }

  function build() {
    if (data.comparison) return buildComparison(data.comparison);
    const detail = data.detail, overview = data.overview;
    const sync = { key: "detail" };
    const common = { legend: { show: false }, cursor: { sync, points: { size: 7 }, y: false, drag: { x: true, y: false } } };
    const detailSteps = steps(detail), xs = detailSteps[0];
    const range = [xs[0], xs[xs.length - 1]];
    const fill = (name, alpha) => name + alpha;
    charts.push(new uPlot({
      ...common, width: width("throughput"), height: 270, padding: [44, 20, 0, 0],
      scales: { x: { time: false, range: (u, a, b) => [a ?? range[0], b ?? range[1]] }, y: rateScale },
      axes: [xAxis(), axis({ size: 46 })],
      series: [{}, { stroke: theme.writes, width: 2.25, fill: fill(theme.writes, "22"), paths: stepped, points: { show: false } },
        { stroke: theme.reads, width: 1.75, dash: [6, 5], points: { show: false } }],
      hooks: { drawAxes: [(u) => drawPhases(u, true)], draw: [drawFailed] },
    }, detailSteps, byId("throughput")));
    charts.push(new uPlot({
      ...common, width: width("latency"), height: 200, padding: [8, 20, 0, 0],
      scales: { x: { time: false, range: (u, a, b) => [a ?? range[0], b ?? range[1]] }, y: { distr: 3, log: 10 } },
      axes: [xAxis(), logAxis()],
      series: [{}, { stroke: theme.writes, width: 2, points: { show: false } },
        { stroke: theme.slow, width: 1.25, dash: [2, 3], points: { show: true, size: 5, fill: theme.slow } }],
      hooks: { drawAxes: [(u) => drawPhases(u, false)], setCursor: [readout] },
    }, [[range[0], ...detail.at_s, range[1]], [null, ...detail.latency_p50_ms, null], [null, ...detail.latency_max_ms, null]], byId("latency")));
    charts.push(new uPlot({
      legend: { show: false }, cursor: { show: false }, width: width("overview"), height: 190, padding: [44, 20, 0, 0],
      scales: { x: { time: false }, y: rateScale },
      axes: [xAxis(), axis({ size: 46 })],
      series: [{}, { stroke: theme.writes, width: 2, fill: fill(theme.writes, "22"), paths: stepped, points: { show: false } },
        { stroke: theme.reads, width: 1.5, dash: [6, 5], points: { show: false } }],
      hooks: { drawAxes: [(u) => drawPhases(u, false)], draw: [drawMarks] },
    }, steps(overview), byId("overview")));
    readout(charts[1]);
  }

  drawCharts(build);
})();
