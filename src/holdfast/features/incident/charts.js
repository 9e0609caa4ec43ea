drawCharts(() => data.panels.forEach((panel, n) => {
  const stroke = theme[panel.color], isFirst = n === 0, isLast = n === data.panels.length - 1;
  const count = (u, ticks) => ticks.map((v) => (Number.isInteger(v) ? v.toLocaleString("en") : ""));
  charts.push(new uPlot({
    width: width("chart-" + n), height: 150 + 36 * isFirst + 24 * isLast, padding: [isFirst ? 44 : 8, 20, 0, 0],
    legend: { show: false }, cursor: { show: false },
    scales: { x: { time: false }, y: { range: (u, low, high) => [0, Math.max(1, high) * 1.1] } },
    axes: [xAxis(isLast ? "time since the start of the incident" : null), axis({ size: 54, space: 24, label: panel.unit, values: count })],
    series: [{}, { stroke, width: 2, fill: stroke + "22", paths: stepped, points: { show: false } }],
    hooks: { drawAxes: data.shaded ? [drawShade] : [], draw: isFirst ? [drawMarks] : [] },
  }, [data.at_s, [...panel.values, panel.values.at(-1)]], byId("chart-" + n)));
}));
