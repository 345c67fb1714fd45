// Two evaluations side by side: the paired difference of each set, a sortable table of problems, and their responses.

const LISTED = 100;
const sideName = ({ run, step }) => {
  const when = step === null ? [] : [`${runs.length > 1 ? ", " : ""}step ${step}`];
  return [...(runs.length > 1 ? named(run) : []), ...when];
};
const changeOf = ({ values: [before, after] }) => after - before;
const valueText = (value, isScore) => (value === null ? "?" : isScore ? value.toFixed(3) : percent(value));
const cells = (tag, contents) => contents.map((content) => make(tag, {}, content));

function changeText(problem) {
  const change = changeOf(problem), text = problem.is_score ? change.toFixed(3) : (100 * change).toFixed(1);
  if (!change) return "0";
  return make("span", { className: "status", style: { color: change > 0 ? GREEN : RED } }, change > 0 ? `+${text}` : text);
}

function conclusionOf({ set, conclusion, left_out: leftOut }, sides) {
  const [first, second] = sides.map(sideName), isDecided = ["better", "worse"].includes(conclusion);
  const sentence = isDecided
    ? [...second, ` is ${CONCLUSIONS[conclusion]} than `, ...first]
    : [...second, " against ", ...first, `: ${CONCLUSIONS[conclusion]}`];
  const caveats = leftOut.flatMap((counts, i) => (counts ? [make("div", { className: "caveat" }, sideName(sides[i]), `: ${counts}`)] : []));
  return make("div", { className: "conclusion" }, make("b", {}, set ? `On ${set}, ` : "", sentence, "."), caveats);
}

function setsTable({ sides, sets, unpaired, unmeasured }) {
  const [first, second] = sides;
  const head = [
    "set", "problems", sideName(first), sideName(second),
    [...sideName(second), " minus ", ...sideName(first), " [95% interval]"],
    ["problems worse in ", ...sideName(second)], "better",
  ];
  const line = (set) => make("tr", {}, cells("td", [
    set.set, count(set.problems), ...set.values.map((value) => valueText(value, set.is_score)),
    make("b", {}, set.is_score ? `${set.difference} in mean score` : `${set.difference} points`),
    count(set.worse), count(set.better),
  ]));
  const table = make("div", { className: "wide" }, make("table", {}, make("tr", {}, cells("th", head)), sets.map(line)));
  return make("div", { className: "card" },
    sets.map((set) => conclusionOf(set, sides)),
    sets.length ? table : "No problem is in both evaluations.",
    factLine([
      "The interval covers the choice of problems and samples, and any missing verdicts, but not the choice of a training seed.",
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

// What the reader has chosen: a comparison, a column to sort its problems by, and one of them by its number.
const BY_CHANGE = 3;
const compared = { number: 0, column: BY_CHANGE, direction: 1, problem: null };

// The table's buttons stay in place when one is pressed, so that the keyboard keeps its focus.
function problemsBrowser({ sides, problems }) {
  const byId = new Intl.Collator("en", { numeric: true }).compare;
  const byValue = (key) => (left, right) => key(left) - key(right);
  const columns = [
    ["problem", (left, right) => byId(left.id, right.id)],
    ...sides.map((side, i) => [sideName(side), byValue((problem) => problem.values[i])]),
    ["change", byValue(changeOf)],
  ];
  const headings = columns.map(([title], i) => make("th", {}, make("button", { onclick: () => sortBy(i) }, title)));
  const body = make("tbody"), detail = make("article", { className: "card" });
  const more = make("button", { onclick: () => listMore().querySelector("button").focus() }, "more problems");
  let order = []; // the problems' numbers
  function line(number) {
    const problem = problems[number];
    return make("tr", { onclick: () => { choose(number); remember("comparison"); } }, cells("td", [
      make("button", {}, make("small", {}, problem.id), make("div", {}, problem.prompt.slice(0, 120))),
      ...problem.values.map((value) => valueText(value, problem.is_score)), changeText(problem),
    ]));
  }
  function listMore() {
    const lines = order.slice(body.rows.length, body.rows.length + LISTED).map(line);
    body.append(...lines);
    more.hidden = body.rows.length >= order.length;
    return lines[0];
  }
  function choose(number) {
    compared.problem = number;
    const place = order.indexOf(number ?? order[0]);
    while (body.rows.length <= place) listMore();
    [...body.rows].forEach((row, i) => (row.ariaCurrent = String(i === place)));
    detail.replaceChildren(...bothSides(problems[order[place]], sides));
  }
  function list() {
    const { column, direction } = compared, compare = columns[column][1];
    order = [...problems.keys()].sort((left, right) => direction * compare(problems[left], problems[right]));
    headings.forEach((heading, i) => (heading.ariaSort = i !== column ? "none" : direction > 0 ? "ascending" : "descending"));
    body.replaceChildren();
    choose(problems[compared.problem] ? compared.problem : null);
  }
  function sortBy(column) {
    Object.assign(compared, { column, direction: column === compared.column ? -compared.direction : 1, problem: null });
    list();
    remember("comparison");
  }
  list();
  const table = make("table", {}, make("thead", {}, make("tr", {}, headings)), body);
  return make("div", { id: "problems" }, make("div", { className: "card" }, table, more), detail);
}

function showComparisons() {
  if (!comparisons.length) return;
  const body = make("div");
  function show() {
    const comparison = comparisons[compared.number];
    choice.value = compared.number;
    body.replaceChildren(setsTable(comparison), comparison.problems.length ? problemsBrowser(comparison) : "");
    const chosen = body.querySelector("tr[aria-current=true]");
    if (compared.problem !== null) $("problems").firstChild.scrollTop = chosen.offsetTop - 80;
  }
  function onchange() {
    Object.assign(compared, { number: Number(choice.value), problem: null });
    show();
    remember("comparison");
  }
  const options = comparisons.map(({ sides }, value) => make("option", { value }, runs[sides[1].run].name));
  const choice = make("select", { ariaLabel: "Compared run", onchange }, options);
  $("comparison").append(make("h2", {}, "By problem ", comparisons.length > 1 ? choice : ""), body);
  if (runs.length === 1) $("charts").after($("comparison"));
  remembered.push({
    write: () => [
      ["compared", compared.number],
      ["sort", compared.column !== BY_CHANGE && String(compared.column)],
      ["descending", compared.direction < 0 && 1],
      ["problem", compared.problem?.toString()],
    ],
    read(given) {
      const below = (name, limit) => (/^\d+$/.test(given.get(name)) && given.get(name) < limit ? Number(given.get(name)) : null);
      compared.number = below("compared", comparisons.length) ?? 0;
      compared.column = below("sort", BY_CHANGE) ?? BY_CHANGE;
      compared.direction = given.has("descending") ? -1 : 1;
      compared.problem = below("problem", comparisons[compared.number].problems.length);
      show();
    },
  });
}

showComparisons();
