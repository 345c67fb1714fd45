// The commonest failures among the page's samples. A click lists a failure's samples, and shows the first.

const SHOWN_FAILURES = 8;
// A reward's name, an exception's type and its line; its message; the method of an environment's class.
const EXCEPTION = /^((?:[\w.:]+: )??\w+(?: \([^()]*, line \d+\))?): .*?( \(in [^()]*\))?$/s;
const endingOf = (row) => row.ending.replace("_", " ");
const detailOf = (row) => row.reason ?? (row.extra?.failure == null ? null : asText(row.extra.failure));

// The kind of a sample's failure, or null. Of an exception only its type and place count, since messages vary.
function failureOf(row) {
  const detail = detailOf(row)?.replace(/^test \d+: /, "").replace(EXCEPTION, "$1$2");
  if (row.ending === "answer" && ["correct", "scored"].includes(row.status)) return null;
  if (row.status === "correct" && !detail) return null;
  const kind = row.ending === "answer" ? statusOf(row) : endingOf(row);
  return detail ? `${kind}: ${detail.slice(0, 160)}` : kind;
}

function showFailures() {
  const kinds = [...Map.groupBy(rows.filter((row) => row.failure), (row) => row.failure)];
  kinds.sort(([, first], [, second]) => second.length - first.length);
  const line = ([failure, members]) => {
    const masked = members.filter((row) => row.reward === null).length;
    const example = detailOf(members[0]) ?? "";
    const onclick = () => { filter([["failure", failure]]); visit("samples"); };
    return make("tr", {},
      make("td", {}, `${percent(members.length / rows.length)} (${count(members.length)})`),
      make("td", {}, failure, make("div", { className: "muted" }, failure.endsWith(example) ? "" : `e.g. ${example}`)),
      make("td", { className: "muted" }, count(masked)),
      make("td", {}, make("button", { onclick }, "examples")));
  };
  if (!kinds.length) return;
  const head = make("tr", {}, ["share", "outcome", "masked", ""].map((title) => make("th", {}, title)));
  const isBroken = (row) => row.reward === null || !["answer", "token_limit", "round_limit"].includes(row.ending);
  if (rows.some(isBroken)) $("alarms").after($("failures"));  // wrong answers alone belong after the curves
  $("failures").append(
    make("h2", {}, "Commonest failures ", make("small", {}, `among the ${count(rows.length)} samples of this page`)),
    make("div", { className: "card" }, make("table", {}, head, kinds.slice(0, SHOWN_FAILURES).map(line))));
}
