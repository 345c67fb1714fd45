// The samples: a form to filter them, a page of the results, and one in full with all other responses to its prompt.

const PAGE = 50;
const form = $("filter"), fields = form.elements;
const rows = samples.rows.map((values, id) => {
  const columns = values.map((value, i) => [samples.columns[i], value]);
  return { id, ...Object.fromEntries(columns) };
});
// The values that can colour a response's tokens; `zero` maps them to 0 where nothing is special.
const SHADES = {
  mismatch: { title: "learner − engine", zero: (value) => value },
  ratio: { title: "ratio to the old policy", zero: Math.log },
  advantage: { title: "advantage", zero: (value) => value },
};
let found = [], page = 0, shade = "mismatch";

const textOf = (row) => samples.prompts[row.prompt][1];
const statusOf = (row) => row.status.replace("_", " ");
const colorOfStatus = (row) => MEANINGS[statusOf(row)] ?? GRAY;
const status = (row) => make("span", { className: "status", style: { color: colorOfStatus(row) } }, statusOf(row));
for (const row of rows) row.failure = failureOf(row);

function place(row) {
  const run = runs.length > 1 ? [...named(row.run), ", "] : [];
  if (runs[row.run].evaluation) return [...run, "evaluation"];
  return [...run, row.kind === "eval" ? `held out, after step ${row.step}` : `step ${row.step}`];
}

const chosenFilters = () => [...new FormData(form)].filter(([, value]) => value);

// The search text as a pattern that ignores case; null without one.
function searched(flags = "") {
  const text = fields.text.value.trim();
  return text ? new RegExp(text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&"), `i${flags}`) : null;
}

// Tests a sample against all filters but those of its verdict and ending, whose controls show what they would find.
function matching(wanted) {
  const text = searched(), equal = ["run", "kind", "step", "prompt", "failure"].filter((name) => wanted.has(name));
  const bound = (name, otherwise) => Number(wanted.get(name) ?? otherwise);
  const within = (name, value) => {
    if (value === null) return !wanted.has(`${name}_from`) && !wanted.has(`${name}_to`);
    return bound(`${name}_from`, -Infinity) <= value && value <= bound(`${name}_to`, Infinity);
  };
  return (row) =>
    equal.every((name) => String(row[name]) === wanted.get(name)) &&
    (!wanted.has("by_token") || row.by_token) &&
    within("tokens", row.tokens) &&
    within("reward", row.reward) &&
    (!text || text.test(row.response) || text.test(textOf(row)) || text.test(samples.prompts[row.prompt][0]));
}

function search(firstPage = 0) {
  const wanted = new URLSearchParams(chosenFilters()), statuses = wanted.getAll("status");
  const hasStatus = (row) => !statuses.length || statuses.includes(row.status);
  const hasEnding = (row) => !wanted.has("ending") || row.ending === wanted.get("ending");
  const candidates = rows.filter(matching(wanted));
  showCounts(candidates.filter(hasEnding), candidates.filter(hasStatus));
  found = candidates.filter((row) => hasStatus(row) && hasEnding(row));
  const order = fields.order.value, by = order.replace("-", "");
  const unmeasuredLast = (one, other) => (one[by] === null) - (other[by] === null);
  if (order) found.sort((one, other) => unmeasuredLast(one, other) || (one[by] - other[by]) * (order === by ? 1 : -1));
  showPage(firstPage);
  showSample(fields.sample.value ? rows[fields.sample.value] : found[0]);
}

function showCounts(forStatuses, forEndings) {
  const byStatus = Map.groupBy(forStatuses, (row) => row.status), byEnding = Map.groupBy(forEndings, (row) => row.ending);
  for (const label of $("statuses").children) {
    label.lastChild.textContent = count(byStatus.get(label.control.value)?.length ?? 0);
  }
  for (const option of [...fields.ending.options].slice(1)) {
    option.text = `ending: ${endingOf({ ending: option.value })} (${count(byEnding.get(option.value)?.length ?? 0)})`;
  }
}

// Resets the form and fills it with pairs of a field's name and value.
function filter(wanted, firstPage = 0) {
  form.reset();
  fields.prompt.value = fields.sample.value = fields.failure.value = "";
  for (const [name, value] of wanted) {
    for (const field of form.querySelectorAll(`[name="${CSS.escape(name)}"]`)) {
      if (field.type === "checkbox") field.checked ||= field.value === value;
      else field.value = value;
    }
  }
  search(firstPage);
}

// Shows a run's training or held-out samples of a step, or of the nearest step that has some here.
function showSamples({ step, ...others }) {
  const steps = rows.filter((row) => Object.entries(others).every(([name, value]) => row[name] === value)).map((row) => row.step);
  const nearest = steps.reduce((best, one) => (Math.abs(one - step) < Math.abs(best - step) ? one : best), Infinity);
  filter(Object.entries(steps.length ? { step: nearest, ...others } : others));
  visit("samples");
}

function showPage(number) {
  const pages = Math.ceil(found.length / PAGE);
  page = Math.max(0, Math.min(number, pages - 1));
  remember("samples");
  const about = samples.is_estimate ? "about " : "";
  const chosen = samples.total > rows.length ? `, sampled at random from ${about}${count(samples.total)}` : "";
  const prompt = fields.prompt.value ? "one prompt: " : fields.failure.value && `${fields.failure.value}: `;
  $("count").textContent = `${prompt}${count(found.length)} of ${count(rows.length)}${chosen}`;
  $("pages").hidden = pages < 2;
  $("pages").querySelector("span").textContent = `${count(page + 1)} of ${count(pages)}`;
  $("previous").ariaDisabled = String(page === 0); // a disabled button would lose the focus
  $("next").ariaDisabled = String(page + 1 >= pages);
  $("narrowed").hidden = !prompt;
  $("narrowed").textContent = `${fields.prompt.value ? "one prompt" : "one failure"} ✕`;
  $("list").scrollTop = 0;
  $("list").replaceChildren(...found.slice(page * PAGE, (page + 1) * PAGE).map((row) =>
    make("button", { value: row.id, onclick: () => choose(row) },
      make("div", { className: "muted" }, status(row), " · ", place(row), ` · ${count(row.tokens)} tokens`,
        row.ending === "answer" ? "" : ` · ${endingOf(row)}`),
      make("div", { className: "text" }, textOf(row).slice(0, 200)),
      make("div", { className: "text muted" }, row.response.slice(0, 200)))));
}

function choose(row) {
  fields.sample.value = row.id;
  remember("samples");
  showSample(row);
}

// A custom reward function grades a response without reporting an extracted answer.
function answers(row, truth) {
  if (row.extracted == null && ["correct", "wrong", "scored"].includes(row.status)) {
    return truth === "" ? [] : [make("h3", {}, "Ground truth"), make("pre", {}, `${truth}`)];
  }
  return [make("h3", {}, "Extracted answer and ground truth"), make("pre", {}, `${row.extracted ?? "none"}\n${truth}`)];
}

// Splits each of a text's pieces into plain and marked parts. A match may span several pieces.
function markedPieces(pieces) {
  const pattern = searched("g"), matches = pattern ? [...pieces.join("").matchAll(pattern)] : [];
  let start = 0, next = 0;
  return pieces.map((piece) => {
    const parts = [];
    let from = 0;
    for (; next < matches.length && matches[next].index < start + piece.length; next++) {
      const first = Math.max(matches[next].index - start, 0), last = matches[next].index + matches[next][0].length - start;
      parts.push(piece.slice(from, first), make("mark", {}, piece.slice(first, last)));
      from = last;
      if (last > piece.length) break;
    }
    start += piece.length;
    return [...parts, piece.slice(from)];
  });
}

const marked = (text) => markedPieces([text])[0];

function showSample(row) {
  for (const button of $("list").children) button.ariaCurrent = String(button.value === String(row?.id));
  if (!row) return $("sample").replaceChildren(rows.length ? "No sample matches." : "No samples were recorded.");
  const [id, prompt, answer, ...images] = samples.prompts[row.prompt];
  const versions = row.weight_versions?.length && `weights of step ${[...new Set(row.weight_versions)].join(" to ")}`;
  const end = `ending: ${endingOf(row)}`;
  const listed = (title, values) => {
    const lines = Object.entries(values ?? {}).map(([name, value]) => `${name}: ${asText(value)}`);
    return lines.length ? [make("h3", {}, title), make("pre", {}, lines.join("\n"))] : [];
  };
  const why = ["timeout", "error"].includes(row.status) ? "Why there is no verdict" : "Why it has ended";
  const onlyThese = () => {
    filter([["prompt", row.prompt], ["sample", row.id]]);
    $("only-these").focus();
  };
  $("sample").replaceChildren(
    make("div", {}, status(row), " · ", place(row), `, sample ${row.sample}`),
    factLine([`reward ${row.reward ?? "none"}`, ...Object.entries(row.parts ?? {}).map((part) => part.join(" ")), `${count(row.tokens)} tokens`, end, versions, id && marked(id)]),
    ...(row.reason ? [make("h3", {}, why), make("pre", {}, row.reason)] : []),
    ...listed("Details of the reward", row.extra), ...listed("Metrics of the episode", row.metrics),
    make("h3", {}, "Prompt"), ...pictures(images), make("pre", {}, marked(prompt)),
    ...(row.turns?.length ? conversation(row.turns, row.unread ?? []) : []),
    ...(row.by_token ? shadedResponse(row) : [plainResponse(row)].flat()),
    ...answers(row, answer),
    make("h3", {}, "All responses to this prompt ", make("button", { id: "only-these", onclick: onlyThese }, "list them")),
    make("div", { className: "responses" }, responses(row)));
}

function plainResponse(row) {
  const text = make("pre", {}, marked(row.response));
  if (!row.turns?.length) return [make("h3", {}, "Response"), text];
  return make("details", {}, make("summary", {}, "Response as text"), text);
}

function shadedResponse({ by_token: tokens, tokens: length }) {
  const part = tokens.text.length < length ? ` Only the first ${count(tokens.text.length)} tokens are shown.` : "";
  const text = make("pre", {}), most = make("small", { className: "muted" });
  function show() {
    const values = tokens[shade].map((value) => (value === null ? 0 : SHADES[shade].zero(value)));
    const largest = values.reduce((found, value) => Math.max(found, Math.abs(value)), 0);
    const opacity = (value) => Math.round(170 * Math.abs(value) / (largest || 1)).toString(16).padStart(2, "0");
    const facts = (i) => Object.entries(SHADES).map(([name, { title }]) => `${title}: ${tokens[name][i] ?? "none"}`);
    text.replaceChildren(...markedPieces(tokens.text).map((parts, i) => make("span", {
      title: facts(i).join("\n"), style: { background: `${values[i] < 0 ? RED : GREEN}${opacity(values[i])}` },
    }, parts)));
    most.textContent = ` Green is higher and red is lower, by up to ${largest.toPrecision(2)}.${part}`;
  }
  const options = Object.entries(SHADES).map(([value, { title }]) => make("option", { value }, title));
  const choice = make("select", { ariaLabel: "Colour", onchange: () => { shade = choice.value; remember("samples"); show(); } }, options);
  choice.value = shade;
  show();
  return [make("h3", {}, "Response, coloured by ", choice, most), text];
}

function responses(chosen) {
  const all = rows.filter((row) => row.prompt === chosen.prompt);
  const steps = Map.groupBy(all, ({ run, kind, step }) => `${run} ${kind} ${step}`).values();
  const square = (row) => make("button", {
    title: `${statusOf(row)}: …${row.response.slice(-100)}`,
    ariaCurrent: String(row === chosen),
    style: { background: colorOfStatus(row) },
    onclick: () => {
      choose(row);
      $("sample").querySelector(".responses [aria-current=true]").focus(); // this square has been replaced
    },
  });
  return [...steps].map((members) => make("div", {}, make("small", {}, place(members[0])), members.map(square)));
}

function showFilter() {
  const options = (values, text) => values.map((value) => make("option", { value }, text(value)));
  const steps = [...new Set(rows.map((row) => row.step))].sort((one, other) => one - other);
  fields.run.append(...options([...runs.keys()], (run) => runs[run].name));
  fields.run.hidden = runs.length < 2;
  fields.ending.append(...options([...new Set(rows.map((row) => row.ending))], String));
  $("by_token").hidden = !rows.some((row) => row.by_token);
  fields.step.append(...options(steps, (step) => `step ${step}`));
  for (const [value, members] of Map.groupBy(rows, (row) => row.status)) {
    const box = make("input", { type: "checkbox", name: "status", value });
    $("statuses").append(make("label", {}, box, dot(colorOfStatus(members[0])), `${statusOf(members[0])} `, make("span")));
  }
  form.oninput = ({ target }) => {
    if (["text", "ending", "status"].includes(target.name)) fields.failure.value = "";
    if (target.name === "text") fields.prompt.value = "";
    fields.sample.value = "";
    search();
  };
  form.onsubmit = (event) => event.preventDefault();
  $("clear").onclick = () => filter([]);
  $("narrowed").onclick = () => {
    fields.prompt.value = fields.failure.value = "";
    $("clear").focus();
    search();
  };
  $("previous").onclick = () => showPage(page - 1);
  $("next").onclick = () => showPage(page + 1);
  remembered.push({
    write: () => [...chosenFilters(), ["page", page && page + 1], ["colour", shade !== "mismatch" && shade]],
    read(given) {
      shade = Object.hasOwn(SHADES, given.get("colour")) ? given.get("colour") : "mismatch";
      filter(given, (parseInt(given.get("page")) || 1) - 1);
    },
  });
}

showFailures();
showFilter();
