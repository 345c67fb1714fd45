// Draws the charts one after the other, those nearest to the visible part first, and again when a control changes.

const DASHES = { solid: "", dot: "2 3", dash: "7 4", dashdot: "7 3 2 3", longdash: "11 4" }; // Plotly's name: SVG's
const AXES = { steps: "step", samples: "samples", minutes: "minute" };
const figures = [];
const view = { axis: "steps", window: 1, range: null, hidden: new Set() };
const places = runs.map((run) => ({
  steps: run.steps,
  samples: cumulative(run.generated),
  minutes: cumulative(run.seconds).map((seconds) => seconds / 60),
}));

function cumulative(values) {
  let total = 0;
  return values.map((value) => (total += value));
}

function averaged(values) {
  return values.map((_, i) => {
    const part = values.slice(Math.max(0, i + 1 - view.window), i + 1);
    return sum(part) / part.length;
  });
}

// Colours tell runs apart, dashes tell metrics apart; with a single run, or in areas, colours tell metrics apart.
function look({ chart, labels }, line) {
  const place = labels.indexOf(line.label), color = COLORS[place % COLORS.length];
  if (chart.stacked) return { color: MEANINGS[line.label] ?? color, dash: "solid" };
  if (runs.length === 1) return { color, dash: "solid" };
  return { color: colorOf(line.run), dash: Object.keys(DASHES)[place % 5] };
}

function traces(figure, line) {
  const { chart, labels } = figure, { color, dash } = look(figure, line), run = runs[line.run];
  const points = line.y.flatMap((value, i) => (value === null ? [] : [i]));
  const take = (values) => points.map((i) => values[i]);
  const y = take(line.y), smooth = view.window > 1 && !line.low && points.length > 2 * view.window;
  const name = [runs.length > 1 && !chart.stacked && run.name, labels.length > 1 && line.label].filter(Boolean);
  const trace = {
    x: take(places[line.run][view.axis]),
    y: smooth ? averaged(y) : y,
    customdata: take(run.steps).map((step) => [line.run, step, line.metric.startsWith("eval/") ? "eval" : "step"]),
    name: (name.join(" · ") || line.label).replaceAll("&", "&amp;").replaceAll("<", "&lt;"), // Plotly reads HTML here
    mode: points.length > 25 || chart.stacked ? "lines" : "lines+markers",
    line: { color, dash, width: 2 },
    marker: { color, size: 5 },
    hovertemplate: chart.unit === "share" ? "%{y:.1%}" : "%{y:.4~g}",
  };
  if (chart.stacked) return [{ ...trace, stackgroup: "all", line: { color, width: 0.5 }, fillcolor: `${color}b0` }];
  if (line.low) {
    const array = take(line.high).map((high, i) => (high === null ? 0 : high - y[i]));
    const arrayminus = take(line.low).map((low, i) => (low === null ? 0 : y[i] - low));
    trace.error_y = { symmetric: false, array, arrayminus, thickness: 1.2, width: 4 };
  }
  const asMeasured = { ...trace, y, mode: "lines", opacity: 0.25, line: { color, width: 1 }, hoverinfo: "skip" };
  return smooth ? [{ ...asMeasured, hovertemplate: null }, trace] : [trace];
}

function layout({ unit }) {
  const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
  const [muted, line, card, text] = ["--muted", "--line", "--card", "--text"].map(color);
  const axis = { gridcolor: line, zerolinecolor: line, linecolor: line, automargin: true };
  const ticks = unit === "share" ? { tickformat: ".2~%" } : { ticksuffix: unit && ` ${unit}`, exponentformat: "e" };
  const unifiedhovertitle = { text: `${AXES[view.axis]} %{x}` };
  return {
    height: 210,
    margin: { l: 44, r: 8, t: 6, b: 26 },
    showlegend: false,
    hovermode: "x unified",
    paper_bgcolor: "transparent",
    plot_bgcolor: "transparent",
    modebar: { bgcolor: "transparent", color: muted },
    font: { color: muted, size: 11, family: "system-ui, sans-serif" },
    hoverlabel: { bgcolor: card, bordercolor: line, font: { color: text } },
    xaxis: { ...axis, showgrid: false, zeroline: false, unifiedhovertitle, ...(view.range && { range: view.range }) },
    yaxis: { ...axis, ...ticks, fixedrange: true, rangemode: "tozero" },
  };
}

function draw(figure) {
  const lines = figure.lines.filter((line) => !view.hidden.has(line.run));
  Plotly.react(figure.plot, lines.flatMap((line) => traces(figure, line)), layout(figure.chart), {
    responsive: true,
    displaylogo: false,
    displayModeBar: matchMedia("(hover: hover)").matches && "hover",
    modeBarButtons: [["toImage", "resetScale2d"]],
  });
  if (figure.drawn) return;
  figure.drawn = true;
  figure.plot.on("plotly_relayout", (change) => {
    const zoomed = "xaxis.range[0]" in change;
    if (!zoomed && !("xaxis.autorange" in change)) return;
    view.range = zoomed ? [change["xaxis.range[0]"], change["xaxis.range[1]"]] : null;
    changeView();
  });
  figure.plot.on("plotly_click", ({ points, event }) => {
    const [run, step, kind] = nearestPoint(figure.plot, points, event).customdata;
    showSamples(runs.length > 1 ? { run, step, kind } : { step, kind });
  });
}

// Plotly reports a point of every line at the pointer's step.
function nearestPoint(plot, points, { clientX, clientY }) {
  const { left, top } = plot.querySelector(".nsewdrag").getBoundingClientRect();
  const distance = ({ x, y, xaxis, yaxis }) => Math.hypot(left + xaxis.d2p(x) - clientX, top + yaxis.d2p(y) - clientY);
  return points.reduce((nearest, point) => (distance(point) < distance(nearest) ? point : nearest));
}

function changeView() {
  remember("charts");
  drawAll();
}

let drawing;

function drawAll(waiting = [...figures]) {
  clearTimeout(drawing);
  if (!waiting.length) return;
  const distance = ({ node }) => Math.abs(node.getBoundingClientRect().top - innerHeight / 2);
  const nearest = waiting.reduce((one, other) => (distance(other) < distance(one) ? other : one));
  draw(nearest);
  drawing = setTimeout(drawAll, 0, waiting.filter((figure) => figure !== nearest)); // lets clicks in between
}

function addFigure(grid, chart, lines) {
  const labels = [...new Set(lines.map((line) => line.label))];
  const figure = { chart, lines, labels, plot: make("div", { className: "plot" }) };
  const run = chart.stacked && runs.length > 1 ? [" · ", ...named(lines[0].run)] : [];
  figure.node = make("figure", {},
    make("figcaption", {}, make("h3", {}, chart.title, run), make("small", {}, chart.about)),
    make("div", { className: "keys" }, labels.length > 1 ? labels.map((label) => key(figure, label)) : []),
    figure.plot);
  figures.push(figure);
  grid.append(figure.node);
}

function key(figure, label) {
  const { color, dash } = look(figure, figure.lines.find((line) => line.label === label)), { stacked } = figure.chart;
  const [sign, stroke] = ["svg", "path"].map((tag) => document.createElementNS("http://www.w3.org/2000/svg", tag));
  stroke.setAttribute("d", "M0 4H22");
  stroke.setAttribute("stroke", runs.length > 1 && !stacked ? "currentColor" : color);
  stroke.setAttribute("stroke-width", stacked ? 8 : 2);
  stroke.setAttribute("stroke-dasharray", DASHES[dash]);
  sign.append(stroke);
  return make("span", {}, sign, label);
}

function showFigure({ metric, run }) {
  const wanted = figures.find(({ lines }) => lines.some((line) => line.metric === metric && line.run === run));
  for (const figure of figures) figure.node.classList.toggle("wanted", figure === wanted);
  wanted?.node.scrollIntoView({ behavior: "smooth", block: "center" });
}

function showCharts() {
  for (const { title, charts, constant } of sections) {
    const grid = make("div", { className: "grid" });
    const unchanged = Object.entries(constant).map(([name, value]) => `${name.toLowerCase()} ${value}`).join(", ");
    const note = unchanged && make("p", { className: "muted" }, `Constant: ${unchanged}`);
    $("charts").append(make("h2", {}, title), note, grid);
    for (const chart of charts) {
      const parts = chart.stacked ? runs.map((_, i) => chart.lines.filter((line) => line.run === i)) : [chart.lines];
      for (const lines of parts.filter((part) => part.length)) addFigure(grid, chart, lines);
    }
  }
}

function showControls() {
  const title = runs.length > 1 ? `${runs.length} runs` : runs[0].name;
  document.title = `${title} · megarl`;
  $("title").append(title);
  const longest = Math.max(...runs.map((run) => run.steps.length));
  const windows = [1, 5, 10, 25, 50, 100].filter((steps) => steps === 1 || 4 * steps <= longest);
  const option = (steps) => make("option", { value: steps }, steps === 1 ? "none" : `${steps} steps`);
  $("window").append(...windows.map(option));
  const usualWindow = windows.findLast((steps) => steps === 1 || 20 * steps <= longest);
  $("window").onchange = ({ target }) => { view.window = Number(target.value); changeView(); };
  if (!sum(runs.flatMap((run) => run.generated))) $("axis").querySelector("[value=samples]").remove();
  $("axis").onchange = ({ target }) => { view.axis = target.value; view.range = null; changeView(); };
  matchMedia("(prefers-color-scheme: dark)").onchange = () => drawAll();
  if (runs.length > 1) $("legend").append(...runs.map(toggle));
  remembered.push({
    write: () => [
      ["axis", view.axis !== "steps" && view.axis],
      ["smoothing", view.window !== usualWindow && view.window],
      ["range", view.range?.join()],
      ...[...view.hidden].map((run) => ["hide", String(run)]),
    ],
    read(given) {
      const [axis, smoothing, range] = [given.get("axis"), Number(given.get("smoothing")), given.get("range")];
      $("axis").value = view.axis = [...$("axis").options].some(({ value }) => value === axis) ? axis : "steps";
      $("window").value = view.window = windows.includes(smoothing) ? smoothing : usualWindow;
      view.range = range?.split(",").map(Number) ?? null;
      view.hidden = new Set(given.getAll("hide").map(Number));
      [...$("legend").children].forEach((button, run) => (button.ariaPressed = String(!view.hidden.has(run))));
      drawAll();
    },
  });
}

function toggle(_, run) {
  const button = make("button", { ariaPressed: "true", title: "show or hide" }, named(run));
  button.onclick = () => {
    if (!view.hidden.delete(run)) view.hidden.add(run);
    button.ariaPressed = String(!view.hidden.has(run));
    changeView();
  };
  return button;
}

showControls();
showCharts();
