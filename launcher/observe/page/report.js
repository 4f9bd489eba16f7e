// Draws the charts of the report from the data that report.py embeds. All statistics are computed in Python.
"use strict";
const runs = JSON.parse(document.getElementById("figures").textContent);
const root = document.documentElement;
const SPANS = ["detect", "reform", "restore", "resume"];
const SYMBOLS = {
  killed: "x", crashed: "diamond", hung: "square", "host lost": "star", "device gone": "triangle-down",
  "out of memory": "hexagon", other: "circle", planned: "triangle-up",
};
const HOSTS = ["#5b8def", "#35b394", "#9d86e9", "#d1a54a", "#4db5d6", "#8fb356", "#d98aa8", "#8a97ad"];

const color = name => getComputedStyle(root).getPropertyValue("--" + name.replaceAll(" ", "-")).trim();
// Plotly interprets HTML tags in labels, so they are escaped.
const plain = text => String(text).replaceAll("&", "&amp;").replaceAll("<", "&lt;");
const axis = (text, more) => ({
  title: {text, standoff: 10, font: {size: 12}}, gridcolor: color("line"), zeroline: false, automargin: true, ...more,
});

function plot(id, traces, layout) {
  if (!document.getElementById(id)) return;
  document.getElementById(id).style.height = layout.height + "px";
  Plotly.react(id, traces, {
    paper_bgcolor: color("card"), plot_bgcolor: color("card"), margin: {l: 56, r: 10, t: 28, b: 40},
    font: {family: getComputedStyle(document.body).fontFamily, size: 12, color: color("muted")},
    legend: {orientation: "h", x: 1, xanchor: "right", y: 1, yanchor: "bottom", traceorder: "normal"},
    hoverlabel: {bgcolor: color("card"), bordercolor: color("muted"), font: {color: color("ink")}},
    hovermode: "closest", showlegend: true, uirevision: id, ...layout,
  }, {responsive: true, displayModeBar: false});
}

// One trace for each kind of failure among points {x, y, kind, cause}.
function marks(points, yaxis) {
  return Object.entries(SYMBOLS).map(([kind, symbol]) => {
    const own = points.filter(point => point.kind === kind), many = points.length > 80;
    return {
      name: kind, mode: "markers", yaxis, cliponaxis: false, hoverinfo: "text",
      x: own.map(point => point.x), y: own.map(point => point.y), text: own.map(point => plain(point.cause)),
      marker: {symbol, size: many ? 7 : 12, color: color(kind), line: {color: color("card"), width: many ? 0 : 1}},
    };
  }).filter(trace => trace.x.length);
}

function curve(run, index, column, yaxis, scale, showlegend) {
  const x = run.curve.position, own = color("run" + index);
  const values = name => run.curve[name].map(value => value === null ? null : value * scale);
  const edge = {x, yaxis, mode: "lines", line: {width: 0}, hoverinfo: "skip", showlegend: false, legendgroup: own};
  const band = [
    {...edge, y: values(column + "_min")},
    {...edge, y: values(column + "_max"), fill: "tonexty", fillcolor: own + "30"},
  ];
  const isLoss = column === "loss";
  return [...(run.width > 1 ? band : []), {
    x, y: values(column), yaxis, mode: x.length > 1 ? "lines" : "markers", showlegend, legendgroup: own,
    name: `${"AB"[index]}: ${plain(run.job)}`, hovertemplate: "step %{x:,}: %{y:.5~g}<extra></extra>",
    fill: isLoss || run.width > 1 ? "none" : "tozeroy", fillcolor: own + "1c",
    // Dotted, so that an identical second curve does not hide the first one.
    line: {color: own, width: isLoss ? 2.2 : 1.4, dash: index && isLoss ? "4px,4px" : "solid"},
  }];
}

function drawSteps() {
  const hasLoss = runs.some(run => run.curve.loss.some(value => value !== null)), two = runs.length > 1;
  const inSeconds = runs.every(run => run.curve.seconds.some(value => value >= 2)), scale = inSeconds ? 1 : 1000;
  const traces = [], points = [], shapes = [];
  runs.forEach((run, index) => {
    const {position, loss, seconds} = run.curve;
    if (hasLoss) traces.push(...curve(run, index, "loss", "y2", 1, two));
    traces.push(...curve(run, index, "seconds", "y", scale, two && !hasLoss));
    for (const {step, kind, cause} of [...run.outages, ...run.unrecovered]) {
      const near = position.findIndex(value => value >= step);
      const y = hasLoss ? loss.at(near) : seconds.at(near) * scale;
      points.push({x: step, y, kind, cause: `${two ? "AB"[index] + ", " : ""}step ${step}: ${cause}`});
    }
    for (const [number, x] of two ? [] : run.launches) shapes.push({
      type: "line", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: {color: color("muted"), width: 1, dash: "dot"},
      label: {text: ` launch ${number}`, textposition: "end", textangle: 0, xanchor: "left", yanchor: "top"},
    });
    if (run.inexact !== null) shapes.push({
      type: "rect", x0: Math.max(run.inexact, position[0]), x1: position.at(-1), yref: "paper", y0: 0, y1: 1,
      layer: "below", fillcolor: color("bad") + "14", line: {width: 0},
      label: {text: `${two ? "AB"[index] + ": " : ""}not exact`, textposition: "top left", font: {color: color("bad")}},
    });
  });
  // Many markers would hide the curve, so they move to a strip above it with one row per kind.
  const strip = points.length > 40, top = strip ? .86 : 1;
  if (strip) points.forEach(point => { point.y = point.kind; });
  else shapes.push(...points.map(({x, kind}) => ({
    type: "line", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, layer: "below", line: {color: color(kind) + "55", width: 1},
  })));
  plot("steps", [...traces, ...marks(points, strip ? "y3" : hasLoss ? "y2" : "y")], {
    height: hasLoss ? 400 : 260, shapes, xaxis: axis("step", {showgrid: false}),
    yaxis: axis(`step time (${inSeconds ? "s" : "ms"})`, {domain: [0, hasLoss ? .25 : top], rangemode: "tozero"}),
    yaxis2: axis("loss", {domain: [.35, top], visible: hasLoss}),
    yaxis3: {domain: [.88, 1], type: "category", visible: false, fixedrange: true},
  });
}

function drawSpans(run, index) {
  const x = run.outages.map(outage => outage.number), spare = Math.max(0, 6 - x.length) / 2 + .6;
  plot("spans" + index, SPANS.map((name, at) => ({
    type: "bar", name, x, y: run.outages.map(outage => outage.spans[at]), marker: {color: color(name), line: {width: 0}},
    customdata: run.outages.map(outage => plain(outage.cause)),
    hovertemplate: `#%{x} %{customdata}<br>${name} %{y:.3f} s<extra></extra>`,
  })), {
    height: 250, barmode: "stack", bargap: x.length > 100 ? 0 : .4, yaxis: axis("seconds"),
    xaxis: axis("", {
      tickprefix: "#", showgrid: false, range: [x[0] - spare, x.at(-1) + spare], ...(x.length <= 16 && {tickvals: x}),
    }),
  });
}

function drawLanes(run, index) {
  const [unit, per] = [["days", 86400], ["hours", 3600], ["minutes", 60]].find(([, s]) => run.wall > 4 * s) ?? ["seconds", 1];
  const host = number => plain(run.names[number] ?? "unknown host");
  const labels = [], bars = [], rowOf = new Map(), traces = [];
  const add = (label, lane) => {
    const y = labels.push(label) - 1;
    lane.lives.forEach(([start, end, on], nth) => bars.push({y, start, end, on, nth}));
    return y;
  };
  run.hosts.forEach(lane => add(host(lane.index), lane));
  if (run.hosts.length) labels.push("");
  run.ranks.forEach(lane => rowOf.set(lane.index, add("rank " + lane.index, lane)));
  traces.push({
    type: "bar", orientation: "h", yaxis: "y2", showlegend: false, width: .66, hoverinfo: "text",
    y: bars.map(bar => bar.y), base: bars.map(bar => bar.start / per), x: bars.map(bar => (bar.end - bar.start) / per),
    hovertext: bars.map(bar => `${host(bar.on)}: ${(bar.start / per).toFixed(2)} to ${(bar.end / per).toFixed(2)} ${unit}`),
    marker: {color: bars.map(bar => HOSTS.at(bar.on % HOSTS.length) + (bar.nth % 2 ? "80" : "bb")), line: {width: 0}},
  });
  for (const [label, entries] of [["plan changes", run.plans], ["checkpoints", run.checkpoints]]) {
    if (!entries.length) continue;
    const y = labels.push(label) - 1;
    traces.push({
      mode: "markers", yaxis: "y2", showlegend: false, hoverinfo: "text", cliponaxis: false,
      x: entries.map(([time]) => time / per), y: entries.map(() => y), text: entries.map(([, text]) => plain(text)),
      marker: {size: entries.length > 80 ? 4 : 8, color: color(entries === run.plans ? "planned" : "committed steps")},
    });
  }
  traces.push(...marks(run.incidents.flatMap(one => one.ranks.filter(rank => rowOf.has(rank))
    .map(rank => ({...one, x: one.time / per, y: rowOf.get(rank)}))), "y2"));
  const levels = [...(run.tolerance_whole ? [[0, 0]] : []), ...run.tolerance, [run.wall, run.tolerance.at(-1)?.[1] ?? 0]];
  const below = run.hosts.length ? 100 : 0, dense = labels.length > 24, inner = labels.length * (dense ? 13 : 26) + below;
  if (below) traces.push({
    x: levels.map(([time]) => time / per), y: levels.map(([, hosts]) => hosts), mode: "lines", showlegend: false,
    line: {shape: "hv", width: 1.5, color: color("committed steps")}, fill: "tozeroy",
    fillcolor: color("committed steps") + "30", hovertemplate: "%{y} may be lost<extra></extra>",
  });
  plot("lanes" + index, traces, {
    height: inner + 76, barmode: "overlay",
    xaxis: axis(unit + " since the start", {range: [0, run.wall / per], anchor: below ? "y" : "y2"}),
    yaxis: axis("hosts that<br>may be lost", {
      domain: [0, 80 / (inner + 1)], visible: below > 0, dtick: 1, fixedrange: true,
      range: [0, Math.max(1, ...levels.map(([, hosts]) => hosts)) + .2],
    }),
    yaxis2: axis("", {
      domain: [below / inner, 1], range: [labels.length - .5, -.5], showgrid: false, fixedrange: true,
      tickvals: [...labels.keys()], ticktext: labels, tickfont: {size: dense ? 10 : 12}, ticklabelstandoff: 6,
    }),
  });
}

function draw(dark) {
  root.classList.toggle("dark", dark);
  drawSteps();
  runs.forEach(drawLanes);
  runs.forEach(drawSpans);
}

const system = matchMedia("(prefers-color-scheme: dark)");
system.addEventListener("change", () => draw(system.matches));
document.getElementById("theme").addEventListener("click", () => draw(!root.classList.contains("dark")));
draw(system.matches);
