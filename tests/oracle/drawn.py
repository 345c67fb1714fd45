"""A response to train on."""

from dataclasses import dataclass, replace

IMAGE = -1  # no token: the policy may sample the placeholder, which is then embedded like other tokens


@dataclass(eq=False)
class Drawn:
    """A sampled response. The lists other than `context` have an entry for each of its tokens."""

    name: str
    index: int | str  # within its group; or "greedy"
    context: list[int]  # what the policy read: the prompt, then the response as the chat template writes it
    tokens: list[int]
    own: list[bool]  # whether the policy sampled the token, not an environment
    logprobs: list[float]  # the engine's
    versions: list[int]  # of the weights that sampled
    reward: float
    correct: bool
    valid: bool  # whether it has a verdict
    truncated: bool
    routes: list | None = None  # [tokens read, layers, experts a token]: the engine's, if the policy is to follow them
    support: list[list[int]] | None = None  # with sampling masks: the tokens that each own one was sampled among
    allowed: list[list[int] | None] | None = None  # the tokens that a grammar allowed for each own one; None: all
    top: list[dict[int, float]] | None = None  # for each own one, the engine's likeliest tokens and their log-probs
    limit: int | None = None  # of its task's responses
    parents: list[int] | None = None  # with branches: where in `context` the token before each is; -1: nowhere
    turn_rewards: list[float] | None = None
    images: tuple[dict, ...] = ()  # the encoder's inputs for those of the prompt, whose places in `context` have IMAGE
    record: dict | None = None  # its line in samples/
    row: dict | None = None  # of the data
    added: bool = False  # by the user's hook
    off_policy: bool = False  # added, and not sampled from `context`
    pool_pass_rate: float = 0.0  # of all samples of its prompt, without the added ones
    has_teacher: bool = True  # false if recipe.teacher_prompt gives it no prompt
    teacher_context: list[int] | None = None  # what the teacher reads, if that is not `context`

    def of_own(self, values: list) -> list:
        return [value for value, own in zip(values, self.own, strict=True) if own]

    def calls(self) -> list[Drawn]:
        """With branches, each call of the policy by itself, as the engine got it. Only for passes of a network."""
        if self.parents is None:
            return [self]
        prompt = len(self.context) - len(self.tokens)
        parents, runs = [*range(-1, prompt - 1), *self.parents], []
        for i in self.of_own(range(len(self.tokens))):
            if runs and runs[-1][-1] == i - 1 and parents[prompt + i] == prompt + i - 1:
                runs[-1].append(i)
            else:
                runs.append([i])
        calls = []
        for run in runs:
            path = [prompt + run[-1]]
            while parents[path[0]] >= 0:
                path.insert(0, parents[path[0]])
            context, routes = ([values[i] for i in path] if values else None for values in (self.context, self.routes))
            tokens, own = [self.tokens[i] for i in run], [True] * len(run)
            changes = {"context": context, "routes": routes, "images": self.images if IMAGE in context else ()}
            calls.append(replace(self, tokens=tokens, own=own, parents=None, **changes))
        return calls
