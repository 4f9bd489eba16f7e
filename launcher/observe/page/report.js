// Draws the charts of the report from the data that report.py embeds. All statistics are computed in Python.
"use strict";
const runs = JSON.parse(document.getElementById("figures").textContent);
const root = document.documentElement;
const SPANS = ["detect", "reform", "restore", "resume"];
const SYMBOLS = {
  killed: "x", crashed: "diamond", hung: "square", "host lost": "star", "device gone": "triangle-down",
  "out of memory": "hexagon", other: "circle", planned: "triangle-up",
};
const SCORES = ["#1fa97c", "#9c6ade", "#c9a227", "#2bb5cf", "#a87b52", "#8fb356"];
const PANELS = {grad_norm: "y4", learning_rate: "y5"};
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

// The line of one column, over a band with its range where a point stands for several steps.
function curve(columns, column, own, scale, more) {
  const x = columns.position, {yaxis} = more;
  const values = name => columns[name].map(value => value === null ? null : value * scale);
  const edge = {x, yaxis, mode: "lines", line: {width: 0}, hoverinfo: "skip", showlegend: false, legendgroup: more.name};
  const band = [
    {...edge, y: values(column + "_min")},
    {...edge, y: values(column + "_max"), fill: "tonexty", fillcolor: own + "30"},
  ];
  return [...(band[0].y.some((value, at) => value !== band[1].y[at]) ? band : []), {
    x, y: values(column), mode: x.length > 1 ? "lines" : "markers", legendgroup: more.name, fillcolor: own + "1c",
    hovertemplate: "step %{x:,}: %{y:.5~g}<extra></extra>", marker: {color: own, size: 5}, ...more,
    line: {color: own, width: 1.4, ...more.line},
  }];
}

// The y axes of the panels that have data, from the bottom up, each with a height in pixels.
function stack(panels, top) {
  const gap = 26, height = panels.reduce((sum, [, pixels]) => sum + pixels + gap, -gap), layout = {height: height + 68};
  let below = 0;
  for (const [name, pixels, options] of panels) {
    layout[name] = {...options, domain: [top * below / height, top * (below + pixels) / height]};
    below += pixels + gap;
  }
  return layout;
}

function drawSteps() {
  const known = values => values.some(value => value !== null), two = runs.length > 1;
  const hasLoss = runs.some(run => known(run.curve.loss));
  const inSeconds = runs.every(run => run.curve.seconds.some(value => value >= 2)), scale = inSeconds ? 1 : 1000;
  const traces = [], points = [], shapes = [];
  runs.forEach((run, index) => {
    const {position, loss, seconds} = run.curve, own = color("run" + index), letter = two ? "AB"[index] + ": " : "";
    // Dotted, so that an identical second curve does not hide the first one.
    const name = two ? letter + plain(run.job) : "loss", dash = index ? "4px,4px" : "solid";
    const scalars = run.scalars.filter(([, columns]) => known(columns.value));
    const scores = scalars.filter(([label]) => !Object.hasOwn(PANELS, label));
    const abandoned = run.abandoned.filter(columns => known(columns.loss));
    abandoned.forEach((columns, at) => traces.push(...curve(columns, "loss", color("start-up"), 1, {
      name: letter + "abandoned", yaxis: "y2", showlegend: !at, line: {width: 1.8},
    })));
    if (hasLoss) traces.push(...curve(run.curve, "loss", own, 1, {
      name, yaxis: "y2", showlegend: two || scores.length > 0, line: {width: 2.2, dash},
    }));
    scores.forEach(([label, columns], at) => traces.push(...curve(columns, "value", SCORES[at % SCORES.length], 1, {
      name: letter + plain(label), yaxis: "y2", line: {dash}, mode: columns.position.length > 60 ? "lines" : "lines+markers",
    })));
    for (const [label, columns] of scalars.filter(([label]) => Object.hasOwn(PANELS, label))) {
      traces.push(...curve(columns, "value", own, 1, {name, yaxis: PANELS[label], showlegend: false, line: {dash}}));
    }
    traces.push(...curve(run.curve, "seconds", own, scale, {
      name, yaxis: "y", showlegend: two && !hasLoss, fill: run.width > 1 ? "none" : "tozeroy",
    }));
    for (const {step, kind, cause} of [...run.outages, ...run.unrecovered]) {
      const near = position.findIndex(value => value >= step);
      const y = hasLoss ? loss.at(near) : seconds.at(near) * scale;
      points.push({x: step, y, kind, cause: `${two ? "AB"[index] + ", " : ""}step ${step}: ${cause}`});
    }
    // Launches are marked only in a run without turns, whose labels they would crowd.
    const turns = [...Map.groupBy(run.turns, turn => turn.step)].map(([x, all]) => [x, all.map(turn => turn.kind)]);
    const labels = turns.length ? turns : run.launches.map(([number, x]) => [x, [`launch ${number}`]]);
    labels.sort(([x], [other]) => x - other).forEach(([x, words], at) => {  // A close neighbour's label starts lower.
      const [before, above] = labels[at - 1] ?? [-Infinity];
      if (x - before < (position.at(-1) - position[0]) / 16 && above.length < 6) words.unshift(...above.map(() => ""));
    });
    for (const [x, words] of two ? [] : labels) shapes.push({
      type: "line", x0: x, x1: x, yref: "paper", y0: 0, y1: 1, line: {color: color("muted"), width: 1, dash: "dot"},
      label: {text: " " + words.join("<br> "), textposition: "end", textangle: 0, xanchor: "left", yanchor: "top"},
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
  const panels = [
    ["yaxis", hasLoss ? 80 : 190, axis(`step time (${inSeconds ? "s" : "ms"})`, {rangemode: "tozero"})],
    ["yaxis5", 80, axis("learning rate", {rangemode: "tozero", exponentformat: "e"})],
    ["yaxis4", 80, axis("gradient norm", {rangemode: "tozero"})],
    ["yaxis2", 250, axis("loss")],
  ].filter(([name]) => traces.some(trace => trace.yaxis === name.replace("axis", "")));
  plot("steps", [...traces, ...marks(points, strip ? "y3" : hasLoss ? "y2" : "y")], {
    ...stack(panels, top), shapes, xaxis: axis("step", {showgrid: false}),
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
