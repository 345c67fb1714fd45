// Two evaluations side by side: the paired difference of each set, a sortable table of problems, and their responses.

const LISTED = 100;
const sideName = ({ run, step }) => {
  const when = step === null ? [] : [`${runs.length > 1 ? ", " : ""}step ${step}`];
  return [...(runs.length > 1 ? named(run) : []), ...when];
};
const changeOf = ({ values: [before, after] }) => after - before;
const valueText = (value, isScore) => (isScore ? value.toFixed(3) : percent(value));
const cells = (tag, contents) => contents.map((content) => make(tag, {}, content));

function changeText(problem) {
  const change = changeOf(problem), text = problem.is_score ? change.toFixed(3) : (100 * change).toFixed(1);
  if (!change) return "0";
  return make("span", { className: "status", style: { color: change > 0 ? GREEN : RED } }, change > 0 ? `+${text}` : text);
}

function setsTable({ sides, sets, unpaired, unmeasured }) {
  const head = ["set", "problems", ...sides.map(sideName), "paired difference [95% interval]", "worse", "better"];
  const line = (set) => make("tr", {}, cells("td", [
    set.set, count(set.problems), ...set.values.map((value) => valueText(value, set.is_score)),
    make("b", {}, set.is_score ? `${set.difference} in mean score` : `${set.difference} points`),
    count(set.worse), count(set.better),
  ]));
  return make("div", { className: "card" },
    sets.length ? make("table", {}, make("tr", {}, cells("th", head)), sets.map(line)) : "No problem is in both evaluations.",
    factLine([
      "The interval covers the choice of problems and samples, not of a training seed. Samples without a verdict don't count.",
      unpaired && `${count(unpaired)} problems are on one side only.`,
      unmeasured && `${count(unmeasured)} problems have no verdict on one side.`,
    ]));
}

function bothSides(problem, sides) {
  const response = (row, i) => make("details", { open: i === 0 },
    make("summary", {}, status(row), ` · reward ${row.reward ?? "none"} · ${count(row.tokens)} tokens`,
      row.extracted === null ? "" : ` · answer ${row.extracted.slice(0, 40)}`),
    row.reason ? make("pre", {}, row.reason) : [],
    row.turns?.length ? conversation(row.turns, row.unread ?? []) : make("pre", {}, row.response));
  const side = (responses, i) => make("div", {},
    make("h3", {}, sideName(sides[i]), `: ${valueText(problem.values[i], problem.is_score)}`),
    responses.length ? responses.map(response) : "The page has no room for these responses; megarl samples exports them.");
  return [
    factLine([problem.id, problem.set]),
    make("h3", {}, "Prompt"), ...pictures(problem.images), make("pre", {}, problem.prompt),
    ...(problem.answer ? [make("h3", {}, "Ground truth"), make("pre", {}, problem.answer)] : []),
    make("div", { className: "sides" }, problem.responses.map(side)),
  ];
}

function problemsBrowser({ sides, problems }) {
  const columns = [
    ["problem", (problem) => problem.id],
    ...sides.map((side, i) => [sideName(side), (problem) => problem.values[i]]),
    ["change", changeOf],
  ];
  const table = make("table"), detail = make("article", { className: "card" });
  const more = make("button", { onclick: () => { listed += LISTED; list(); } }, "more problems");
  const byId = new Intl.Collator("en", { numeric: true }).compare;
  let column = columns.length - 1, direction = 1, listed = LISTED, chosen;
  function sort(by) {
    [column, direction] = [by, by === column && chosen ? -direction : 1];
    const key = columns[column][1];
    problems.sort((left, right) => direction * (column ? key(left) - key(right) : byId(key(left), key(right))));
    choose(problems[0]);
  }
  function choose(problem) {
    chosen = problem;
    detail.replaceChildren(...bothSides(problem, sides));
    list();
  }
  function list() {
    const order = direction > 0 ? "ascending" : "descending";
    const heading = ([title], i) => make("th", { ariaSort: i === column ? order : "none" },
      make("button", { onclick: () => sort(i) }, [title].flat().map((part) => part.cloneNode?.(true) ?? part)));
    const line = (problem) => make("tr", { ariaCurrent: String(problem === chosen), onclick: () => choose(problem) }, cells("td", [
      make("button", {}, make("small", {}, problem.id), make("div", {}, problem.prompt.slice(0, 120))),
      ...problem.values.map((value) => valueText(value, problem.is_score)), changeText(problem),
    ]));
    table.replaceChildren(make("tr", {}, columns.map(heading)), ...problems.slice(0, listed).map(line));
    more.hidden = listed >= problems.length;
  }
  sort(column);
  return make("div", { id: "problems" }, make("div", { className: "card" }, table, more), detail);
}

function showComparisons() {
  if (!comparisons.length) return;
  const body = make("div");
  const show = (comparison) =>
    body.replaceChildren(setsTable(comparison), comparison.problems.length ? problemsBrowser(comparison) : "");
  const options = comparisons.map(({ sides }, value) => make("option", { value }, runs[sides[1].run].name));
  const choice = make("select", { ariaLabel: "Compared run", onchange: () => show(comparisons[choice.value]) }, options);
  $("comparison").append(make("h2", {}, "By problem ", comparisons.length > 1 ? choice : ""), body);
  if (runs.length === 1) $("charts").after($("comparison"));
  show(comparisons[0]);
}

showComparisons();
