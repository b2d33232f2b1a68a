// Charts of throughput and latency over the last five minutes, from the differences between polls.

import { byId, shardName } from "./dom.js";

const WINDOW_SECONDS = 300;
const WINDOW_SECONDS_MIN = 30;
const COLORS = ["#3b82f6", "#d9822b"];
const CHARTS = [
  { id: "chart-entries", series: ["entries"] },
  { id: "chart-requests", series: ["reads", "writes"] },
  { id: "chart-latency", series: ["p50", "p99"] },
];

const samples = [];
let previous = null;

/** Extracts the request counts, and the latency buckets summed over all kinds, from Prometheus text. */
function parseMetrics(text) {
  const totals = { reads: 0, writes: 0, buckets: new Map() };
  for (const [, suffix, labels, value] of text.matchAll(/^quorate_request_duration_seconds_(count|bucket)\{(.*)\} (\d+)$/gm)) {
    if (suffix === "count") {
      totals[labels.includes('"read"') ? "reads" : "writes"] += Number(value);
    } else {
      const bound = Number(labels.match(/le="([^"]*)"/)[1].replace("+Inf", "Infinity"));
      totals.buckets.set(bound, (totals.buckets.get(bound) ?? 0) + Number(value));
    }
  }
  return totals;
}

/** Estimates a quantile in milliseconds by interpolating within its bucket. Null if there were no requests. */
function quantileMs(fraction, buckets, before) {
  const counts = [...buckets].map(([bound, total]) => [bound, total - (before.get(bound) ?? 0)]);
  const rank = fraction * (counts.at(-1)?.[1] ?? 0);
  if (rank <= 0) return null;
  const index = counts.findIndex(([, total]) => total >= rank);
  const [[low, below], [high, upTo]] = [counts[index - 1] ?? [0, 0], counts[index]];
  return 1000 * (high === Infinity ? low : low + ((high - low) * (rank - below)) / (upTo - below));
}

export function recordSample({ shards }, metrics) {
  const lsns = new Map(shards.map((shard) => [shardName(shard), shard.lsn]));
  const current = { time: Date.now() / 1000, lsns, ...parseMetrics(metrics) };
  if (previous && current.time > previous.time) {
    // Counters start again at zero when the node restarts.
    const rate = (increase) => Math.max(0, increase) / (current.time - previous.time);
    const growth = ([name, lsn]) => (previous.lsns.get(name) ? Math.max(0, lsn - previous.lsns.get(name)) : 0);
    samples.push({
      time: current.time,
      entries: rate([...lsns].map(growth).reduce((sum, entries) => sum + entries, 0)),
      reads: rate(current.reads - previous.reads),
      writes: rate(current.writes - previous.writes),
      p50: quantileMs(0.5, current.buckets, previous.buckets),
      p99: quantileMs(0.99, current.buckets, previous.buckets),
    });
    while (samples[0].time < current.time - WINDOW_SECONDS) samples.shift();
  }
  previous = current;
}

function createPlot({ id, series }) {
  const axis = { stroke: () => getComputedStyle(byId("identity")).color, grid: { stroke: "#8882", width: 1 }, ticks: { show: false } };
  const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString("sv");
  // Without a cursor, the legend shows the latest value.
  const value = (plot, _, column, index) => {
    const number = plot.data[column]?.at(index ?? -1);
    return number == null ? "–" : number.toLocaleString("en", { maximumSignificantDigits: 3 });
  };
  return new uPlot({
    width: 300,
    height: 130,
    cursor: { y: false, drag: { x: false } },
    scales: {
      x: { range: () => [Math.min(samples[0]?.time ?? Infinity, previous.time - WINDOW_SECONDS_MIN), previous.time] },
      y: { range: (_, __, max) => [0, (max || 1) * 1.1] },
    },
    axes: [{ ...axis, size: 26, space: 80, values: (_, ticks) => ticks.map(clock) }, { ...axis, size: 52 }],
    series: [
      { label: "time", value: (_, time) => (time == null ? "now" : clock(time)) },
      ...series.map((label, index) => ({ label, value, stroke: COLORS[index], width: 1.5, points: { size: 3 } })),
    ],
  }, [[], ...series.map(() => [])], byId(id));
}

export function drawCharts() {
  if (!previous) return;
  for (const chart of CHARTS) {
    chart.plot ??= createPlot(chart);
    chart.plot.setSize({ width: byId(chart.id).clientWidth, height: chart.plot.height });
    chart.plot.setData(["time", ...chart.series].map((name) => samples.map((sample) => sample[name])));
  }
}
