// Charts of the requests to all servers over the last five minutes, which the servers remember.

import { byId } from "./dom.js";

const WINDOW_SECONDS = 300;
const COLORS = ["#3b82f6", "#d9822b"];
const SERIES = ["reads", "writes"];
const CHARTS = [
  { id: "chart-requests", measure: ({ requests }, seconds) => requests / seconds },
  { id: "chart-latency", measure: ({ requests, time_us: time }) => (requests > 0 ? time / requests / 1000 : null) },
  { id: "chart-errors", measure: ({ errors }, seconds) => errors / seconds },
];

function sum(loads) {
  const total = (key) => [key, loads.reduce((sum, load) => sum + load[key], 0)];
  return Object.fromEntries(["requests", "errors", "time_us"].map(total));
}

function createPlot({ id }) {
  const axis = { stroke: () => getComputedStyle(byId("identity")).color, grid: { stroke: "#8882", width: 1 }, ticks: { show: false } };
  const clock = (seconds) => new Date(seconds * 1000).toISOString().slice(11, 19);
  // Without a cursor, the legend shows the latest value.
  const value = (plot, _, column, index) => {
    const number = plot.data[column]?.at(index ?? -1);
    return number == null ? "–" : number.toLocaleString("en", { maximumSignificantDigits: 3 });
  };
  return new uPlot({
    width: 300,
    height: 130,
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_, __, max) => [0, (max || 1) * 1.1] } },
    axes: [{ ...axis, size: 26, space: 45, incrs: [60, 120], values: (_, ticks) => ticks.map((tick) => clock(tick).slice(0, 5)) }, { ...axis, size: 52 }],
    series: [
      { label: "UTC", value: (_, time) => (time == null ? "now" : clock(time)) },
      ...SERIES.map((label, index) => ({ label, value, stroke: COLORS[index], width: 1.5, points: { show: true, size: 2 } })),
    ],
  }, [[], ...SERIES.map(() => [])], byId(id));
}

/** `processes` is the response of `/admin/servers`, if there is one. */
export function drawCharts(processes) {
  if (!processes) return;
  const { unix_seconds: now, sample_seconds: step, servers } = processes;
  // The current interval is incomplete.
  const times = Array.from({ length: WINDOW_SECONDS / step }, (_, index) => now - (now % step) - WINDOW_SECONDS + index * step);
  const samples = Map.groupBy(servers.flatMap((server) => server.samples), (sample) => sample.unix_seconds);
  const totals = SERIES.map((name) => times.map((time) => sum((samples.get(time) ?? []).map((sample) => sample[name]))));
  for (const chart of CHARTS) {
    chart.plot ??= createPlot(chart);
    chart.plot.setSize({ width: byId(chart.id).clientWidth, height: chart.plot.height });
    chart.plot.setData([times, ...totals.map((loads) => loads.map((load) => chart.measure(load, step)))]);
  }
}
