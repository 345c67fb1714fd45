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
    const masked = members.filter((row) => ["timeout", "error", "abstained"].includes(row.status) && !row.penalised).length;
    const example = detailOf(members[0]) ?? "";
    const onclick = () => { filter([["failure", failure]]); $("samples").scrollIntoView({ behavior: "smooth" }); };
    return make("tr", {},
      make("td", {}, `${percent(members.length / rows.length)} (${count(members.length)})`),
      make("td", {}, failure, make("div", { className: "muted" }, failure.endsWith(example) ? "" : `e.g. ${example}`)),
      make("td", { className: "muted" }, masked ? `${count(masked)} masked` : "scored"),
      make("td", {}, make("button", { onclick }, "examples")));
  };
  if (!kinds.length) return;
  $("failures").append(
    make("h2", {}, "Commonest failures ", make("small", {}, `among the ${count(rows.length)} samples of this page`)),
    make("div", { className: "card" }, make("table", {}, kinds.slice(0, SHOWN_FAILURES).map(line))));
}
