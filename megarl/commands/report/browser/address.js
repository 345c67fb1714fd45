// The address holds all that a reader has chosen, so that a link or a reload shows the same. Also the links to sections.

// Each part of the page adds one: `write` returns pairs of a name and a value, and `read` shows what an address has.
const remembered = [];
let visited = ""; // the id of the section that the reader has last used
let isRestoring = false;

function remember(section = visited) {
  if (isRestoring) return;
  visited = section;
  const pairs = [...remembered.flatMap((part) => part.write()), ["at", visited]];
  history.replaceState(null, "", `#${new URLSearchParams(pairs.filter(([, value]) => value))}`);
}

function restore() {
  const given = new URLSearchParams(location.hash.slice(1));
  isRestoring = true;
  for (const part of remembered) part.read(given);
  isRestoring = false;
  visited = given.get("at") ?? (given.size ? "samples" : "");
  $(visited)?.scrollIntoView();
}

// Scrolls to a section, and has the keyboard continue from there.
function visit(section) {
  $(section).tabIndex = -1;
  $(section).focus({ preventScroll: true });
  $(section).scrollIntoView();
  remember(section);
}

function showLinks() {
  const titles = { runs: "Results", comparison: "By problem", charts: "Charts", failures: "Failures", samples: "Samples", settings: "Settings" };
  const filled = [...document.querySelectorAll("main > section")].filter(({ id, children }) => titles[id] && children.length);
  const link = ({ id }) => make("a", { href: `#at=${id}`, onclick: (event) => { event.preventDefault(); visit(id); } }, titles[id]);
  $("links").append(...filled.map(link));
}
