// An episode as a conversation. Each turn has the messages that it was `given` since the turn that it comes `after`.

const asText = (value) => (typeof value === "string" ? value : JSON.stringify(value ?? null));

// Images, as thumbnails where the page has them.
function pictures(files = []) {
  const picture = ({ digest, path, width, height }) => {
    const title = `${path}, ${width} × ${height}`, src = samples.thumbnails[digest];
    return typeof src === "string" ? make("img", { src, title, alt: title }) : make("small", {}, `image: ${title}`);
  };
  return files.length ? [make("div", { className: "pictures" }, files.map(picture))] : [];
}

function chatMessage(said, facts = []) {
  const block = (className, text) => (text ? [make("pre", { className }, marked(asText(text)))] : []);
  const calls = [said.tool_calls ?? []].flat().map((call) => call?.function ?? call ?? {});
  const kind = ["assistant", "tool"].includes(said.role) ? said.role : "";
  return make("div", { className: `message ${kind}` },
    factLine([[said.role, said.name].filter(Boolean).map(asText).join(" "), ...facts]),
    block("reasoning", said.reasoning_content), block("", said.content), pictures(said.image_files),
    calls.flatMap((call) => block("call", `${asText(call.name)}(${asText(call.arguments ?? "")})`)));
}

// Branches are indented below the turn that they continue; a turn's only successor follows it at the same depth.
function conversation(turns, unread) {
  const successors = Map.groupBy(turns.keys(), (i) => turns[i].after);
  function thread(after) {
    const nodes = [];
    let next = successors.get(after) ?? [];
    for (; next.length === 1; next = successors.get(next[0]) ?? []) nodes.push(...turn(next[0]));
    const name = after === null ? "conversation" : "branch";
    return [...nodes, ...next.map((i, n) => make("details", { className: "branch", open: true },
      make("summary", {}, `${name} ${n + 1} of ${next.length}${after === null ? "" : `, after turn ${after + 1}`}`),
      turn(i), thread(i)))];
  }
  function turn(i) {
    const { given, message, tokens, finish_reason: end, reward } = turns[i];
    const facts = [`turn ${i + 1}`, `${count(tokens)} tokens`, end === "length" && "cut off"];
    const scored = reward === undefined ? [] : [`reward ${reward}`];
    return [...given.map((said) => chatMessage(said)), chatMessage(message, [...facts, ...scored])];
  }
  return [make("h3", {}, "Episode"), ...thread(null), ...unread.map((said) => chatMessage(said, ["not read by the policy"]))];
}
