// The report's data, and the parts of the page that are neither charts nor samples.
// Texts of models and names become text nodes, never HTML.

const packed = Uint8Array.from(atob(document.getElementById("data").textContent), (letter) => letter.charCodeAt(0));
const unpacked = new Blob([packed]).stream().pipeThrough(new DecompressionStream("gzip"));
const { runs, sections, settings, samples, comparisons, remarks } = await new Response(unpacked).json();

const [BLUE, ORANGE, GREEN, PINK, VIOLET, YELLOW, CYAN, RED, GRAY, OLIVE] = [
  "#4c7df0", "#ee8a35", "#2fb27f", "#d45fae", "#9470ee", "#e0ae35", "#2cb0c6", "#e25b62", "#7d889a", "#8cae3a",
];
const COLORS = [BLUE, ORANGE, GREEN, PINK, VIOLET, YELLOW, CYAN, RED, GRAY, OLIVE];
const MEANINGS = {
  "all correct": GREEN, mixed: YELLOW, "all wrong": RED, correct: GREEN, wrong: RED, "no answer": YELLOW,
  scored: BLUE, truncated: ORANGE, abstained: GRAY, timeout: VIOLET, error: PINK,
  answer: GREEN, "token limit": ORANGE, "round limit": YELLOW, outage: GRAY, "setup failure": OLIVE,
  "worker death": RED, "grading failure": CYAN,
};
const CONCLUSIONS = {
  better: "significantly better",
  worse: "significantly worse",
  "not significant": "no significant difference",
  incomplete: "undecided, as verdicts are missing",
  "too few problems": "too few problems to tell",
};
const colorOf = (run) => COLORS[run % COLORS.length];
const $ = (id) => document.getElementById(id);
const sum = (values) => values.reduce((total, value) => total + value, 0);
const count = (value) => value.toLocaleString("en");
const percent = (value) => `${(100 * value).toFixed(1).replace(".0", "")}%`;

function make(tag, { style, ...properties } = {}, ...children) {
  const node = Object.assign(document.createElement(tag), properties);
  Object.assign(node.style, style);
  node.append(...children.flat());
  return node;
}

const dot = (color) => make("span", { className: "dot", style: { background: color } });
const named = (run) => [dot(colorOf(run)), runs[run].name];
const factLine = (facts) =>
  make("div", { className: "facts muted" }, facts.filter(Boolean).map((fact) => make("span", {}, fact)));

function duration(seconds) {
  const minutes = Math.round(seconds / 60);
  if (seconds < 90) return `${Math.round(seconds)} s`;
  return minutes < 90 ? `${minutes} min` : `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
}

const sharesOf = ({ value, interval, possible }) => [value ?? 0, ...(interval ?? []), ...(possible ?? [])];

function showRuns() {
  const shares = runs.flatMap((run) => run.results.flatMap(({ before, after }) => [before, after].flatMap(sharesOf)));
  const top = [0.05, 0.1, 0.2, 0.5, 1].find((limit) => Math.max(0, ...shares) <= limit);
  $("runs").append(...runs.map((run, i) => {
    if (run.evaluation) {
      const results = run.evaluation.map((line) => make("div", {}, line));
      return make("div", { className: "card" }, make("h3", {}, named(i)), factLine(["evaluation", run.model]), results);
    }
    const steps = `${run.steps.at(-1)} of ${run.planned ?? "?"} steps`;
    const generated = sum(run.generated);
    const work = [generated && `${count(generated)} samples`, duration(sum(run.seconds))];
    const results = run.results.map((result) =>
      make("div", { className: "result" }, outcome(result, run.trained, top, colorOf(i))));
    const overlap = run.trained[""] && `${count(run.trained[""])} of the evaluation problems are also trained on`;
    return make("div", { className: "card" },
      make("h3", {}, named(i)),
      factLine([run.recipe, run.model, run.data, steps, ...work, overlap]),
      attempts(run),
      results.length ? results : withoutAccuracy(run));
  }));
}

function withoutAccuracy({ score }) {
  if (score) return make("p", {}, "Mean held-out score: ", make("b", {}, score));
  return make("p", { className: "muted" }, "A comparison needs two evaluations (data.eval).");
}

function attempts({ restarts, goodput, wall }) {
  if (goodput === null) return [];
  const times = `${count(restarts.length)} restart${restarts.length === 1 ? "" : "s"}`;
  const facts = `goodput ${percent(goodput)} of ${duration(wall)}, ${times}`;
  if (!restarts.length) return factLine([facts]);
  return make("details", { className: "muted" }, make("summary", {}, facts), restarts.map((one) => make("div", {}, one)));
}

function outcome({ set, k, problems, before, after, gain, conclusion }, trained, top, color) {
  const copies = trained[set] ?? (Object.keys(trained).length === 1 && trained[""]); // a single set has only the total
  const kind = copies ? `problems (${count(copies)} of them trained on)` : "held-out problems";
  const gained = `${gain} points on ${problems} ${kind}, ${k} samples each: ${CONCLUSIONS[conclusion]}`;
  const valueOf = ({ value }) => (value === null ? "?" : percent(value));
  return [
    make("div", {},
      make("div", { className: "big" }, valueOf(after)),
      make("small", {}, `from ${valueOf(before)}`)),
    make("div", {},
      make("div", { className: "scale" },
        make("div", { className: "track" }), onScale(before, top, "var(--muted)"), onScale(after, top, color),
        make("span", { className: "limit" }, "0"),
        make("span", { className: "limit", style: { right: 0 } }, percent(top))),
      make("small", {}, set ? `${set}: ${gained}` : gained),
      leftOut("Before", before), leftOut("After", after)),
  ];
}

function leftOut(when, { left_out: counts, possible }) {
  const range = possible ? `; ${possible.map(percent).join(" to ")} is possible` : "";
  return counts ? make("div", { className: "caveat" }, `${when}: ${counts}${range}`) : [];
}

function onScale({ value, interval }, top, color) {
  if (value === null) return [];
  const [low, high] = interval ?? [];
  const at = (share) => `${(100 * share) / top}%`;
  const mark = (className, title, style) => make("div", { className, title, style });
  const point = mark("point", percent(value), { left: at(value), borderColor: color });
  if (low === undefined) return [point];
  const title = `95% interval over problems: ${percent(low)} to ${percent(high)}`;
  return [mark("interval", title, { left: at(low), width: at(high - low), background: color }), point];
}

function showAlarms() {
  const alarms = runs.flatMap((run, i) => run.alarms.map((alarm) => ({ ...alarm, run: i })));
  const cards = [...Map.groupBy(alarms, (alarm) => alarm.means)].map(([means, members]) =>
    make("div", { className: "card alarm" },
      members.map((alarm) => {
        const name = runs.length > 1 ? [named(alarm.run), ": "].flat() : [];
        return make("button", { title: "show the chart", onclick: () => showFigure(alarm) }, name, alarm.says);
      }),
      make("div", {}, means),
      make("div", { className: "muted" }, members[0].try)));
  if (runs.every((run) => run.evaluation)) return;
  $("alarms").append(...(cards.length ? cards : [make("p", { className: "calm" }, "✓ No alarms")]));
}

function showSettings() {
  const text = (value) => (typeof value === "string" ? value : value === null ? "–" : JSON.stringify(value));
  const row = ([key, values]) => make("tr", {}, make("td", {}, key), values.map((value) => make("td", {}, value)));
  const all = settings.map(([key, values]) => [key, values.map(text)]);
  const same = all.filter(([, values]) => new Set(values).size === 1);
  const differing = all.filter((setting) => !same.includes(setting));
  const names = ["", runs.map((_, i) => make("span", {}, named(i)))];
  $("settings").append(
    make("h2", {}, differing.length ? "What differs" : "Settings"),
    make("div", { className: "card" },
      make("table", {}, differing.length ? [names, ...differing].map(row) : []),
      make("details", {},
        make("summary", {}, `${same.length} settings${runs.length > 1 ? " that are the same" : ""}`),
        make("table", {}, same.map(([key, [value]]) => row([key, [value]]))))));
  $("remarks").append(...remarks.map((remark) => make("p", {}, remark)));
}

showRuns();
showAlarms();
showSettings();
