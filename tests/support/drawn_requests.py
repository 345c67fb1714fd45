"""Seeded sequences of requests of the three chat APIs, by an agent that also rewrites its history."""

import json
from copy import deepcopy

from pictures import encoded, pixels

from megarl.types import data_url

TEXTS = ("12", "34", 'the "two"\nlines', " padded \n", "\n\nthe end", "größer ≥ 3", '{"a": 1}')
NUMBERS = {
    "a": {"type": "integer", "description": "First."},
    "unit": {"enum": ["m", "s"], "type": "string", "default": "m"},
}
SCHEMA = {
    "type": "object",
    "properties": NUMBERS | {"all": {"type": "array", "items": {"type": "number"}}},
    "required": ["a"],
}
FUNCTIONS = [
    {"parameters": SCHEMA, "name": "add", "description": "Adds.\nExactly.", "return": {"type": "integer"}},
    {"name": "look", "description": "Looks.", "parameters": {"type": "object", "properties": {}}, "strict": True},
]
MODES = [("PNG", mode) for mode in ("RGB", "RGBA", "L", "LA", "P", "1", "I;16")] + [("JPEG", "CMYK"), ("WEBP", "RGBA")]


class Agent:
    """Chat completions."""

    route, history_key, text_type = "chat/completions", "messages", "text"
    roles = ("user", "user", "system", "developer", "assistant", "tool")

    def __init__(self, random, with_tools, with_images):
        self.random, self.with_tools, self.with_images = random, with_tools, with_images
        self.functions, self.kinds = self._functions(), set()
        self.history = [self.message(role) for role in random.choice([[], ["system"], [self.roles[3]]])]
        self.history.append(self.message("user"))
        self.accepted = [[self.message("user")]]

    def request(self):
        body = {"model": "m", self.history_key: deepcopy(self.history)}
        if self.random.random() < 0.1:
            body["chat_template_kwargs"] = {"enable_thinking": False}
        forces, has_schema = self.random.random() < 0.2, self.random.random() < 0.15
        return body | (self.tools(forces) if self.functions else {}) | self.more(has_schema)

    def go_on(self, reply):
        """Take a reply, or None for a refusal, and change the history for the next request."""
        random = self.random
        if reply is None or (change := random.randrange(16)) == 0:
            self.history = deepcopy(random.choice(self.accepted))
            return
        self.accepted.append(deepcopy(self.history))
        if change == 1:
            reply = json.loads(json.dumps(reply).replace("the sum", "a total"))
        answer, calls = self.answer(reply, drops_reasoning=change in (2, 3))
        self.history += answer + [*map(self.result, calls)]
        if change in (4, 5, 6):
            self.history += [self.message(random.choice(self.roles)) for _ in range(random.randrange(3))]
        elif change == 7 or not calls:
            self.history.append(self.message("user"))
        if change == 8:
            self.functions = self._functions()
        if change == 9:
            self.history[0] = self.message(self.history[0]["role"])

    def message(self, role):
        return {"role": role, "content": self.content(may_show=role == "user")}

    def content(self, may_show):
        def part():
            if may_show and self.with_images and self.random.random() < 0.4:
                kind, mode = self.random.choice(MODES)
                self.kinds.add((kind, mode))
                return self.image(data_url(encoded(pixels(self.random.randrange(3), 19, 14, mode), kind)))
            return {"type": self.text_type, "text": self.random.choice(TEXTS)}

        return [part() for _ in range(self.random.randrange(3))] or self.random.choice(TEXTS)

    def image(self, url):
        return {"type": "image_url", "image_url": {"url": url}}

    def tools(self, forces):
        tools = [{"function": one, "type": "function"} for one in self.functions]
        return {"tools": tools, "tool_choice": "required" if forces else self.random.choice(["auto"] * 5 + ["none"])}

    def more(self, has_schema):
        form = {"type": "json_schema", "json_schema": {"name": "sum", "schema": SCHEMA}}
        return {"response_format": form} if has_schema else {}

    def answer(self, reply, drops_reasoning):
        message = reply["choices"][0]["message"]
        kept = {key: value for key, value in message.items() if not (drops_reasoning and "reasoning" in key)}
        return [kept], [call["id"] for call in message.get("tool_calls", ())]

    def result(self, call):
        return {"role": "tool", "tool_call_id": call, "content": self.content(may_show=True)}

    def _functions(self):
        return self.random.sample(FUNCTIONS, self.random.choice([0, 1, 2, 2])) if self.with_tools else []


class ResponsesAgent(Agent):
    route, history_key, text_type, roles = "responses", "input", "input_text", Agent.roles[:5]

    def image(self, url):
        return {"type": "input_image", "image_url": url}

    def tools(self, forces):
        tools = [{"type": "function", **one} for one in self.functions]
        return {"tools": tools, "tool_choice": {"type": "function", "name": tools[0]["name"]} if forces else "auto"}

    def more(self, has_schema):
        return {"text": {"format": {"type": "json_schema", "name": "sum", "schema": SCHEMA}}} if has_schema else {}

    def answer(self, reply, drops_reasoning):
        items = [item for item in reply["output"] if not (drops_reasoning and item["type"] == "reasoning")]
        return items, [item["call_id"] for item in items if item["type"] == "function_call"]

    def result(self, call):
        return {"type": "function_call_output", "call_id": call, "output": self.content(may_show=True)}


class AnthropicAgent(Agent):
    route, roles = "messages", ("user", "user", "assistant", "system")

    def image(self, url):
        kind, data = url.removeprefix("data:").split(";base64,")
        return {"type": "image", "source": {"type": "base64", "media_type": kind, "data": data}}

    def tools(self, forces):
        tools = [one | {"input_schema": one["parameters"]} for one in self.functions]
        return {"tools": tools} | ({"tool_choice": {"type": "any"}} if forces else {})

    def more(self, has_schema):
        return {"max_tokens": 999} | (
            {"output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}} if has_schema else {}
        )

    def answer(self, reply, drops_reasoning):
        blocks = [block for block in reply["content"] if not (drops_reasoning and block["type"] == "thinking")]
        return [{"role": "assistant", "content": blocks}], [one["id"] for one in blocks if one["type"] == "tool_use"]

    def result(self, call):
        return {
            "role": "user",
            "content": [{"type": "tool_result", "tool_use_id": call, "content": self.content(True)}],
        }


AGENTS = (Agent, ResponsesAgent, AnthropicAgent)
