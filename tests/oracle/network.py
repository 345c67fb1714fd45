"""A transformers model as a function of its weights, in any precision, with its choices of experts laid open."""

import re
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from unittest.mock import patch

import torch
import transformers
from torch import Tensor
from torch.overrides import TorchFunctionMode

from oracle.drawn import IMAGE, Drawn

Weights = dict[str, Tensor]  # by their names in the decoder, and HEAD unless that is the embedding
FROZEN = re.compile(r"\.indexer\.|\.ngram_embedding\.")  # Qwen4's; the network keeps them, like buffers
HEAD, EMBEDDING = "lm_head.weight", "embed_tokens.weight"


@dataclass
class Pass:
    """A forward pass over some responses. N: their sampled tokens, in order. T: all tokens read, without padding."""

    hidden: Tensor  # [N, H], of the tokens before each
    targets: Tensor  # i64[N]
    routes: list[Tensor] = field(default_factory=list)  # the result of every top-k choice
    gaps: list[Tensor] = field(default_factory=list)  # [T] each: how far the last chosen is ahead of the next
    routers: list[Tensor] = field(default_factory=list)  # [T, experts] each: probabilities
    row: Tensor | None = None  # i64[T], which response each token is of
    position: Tensor | None = None  # i64[T]
    support: list[list[int]] = field(default_factory=list)  # of each of the N, with sampling masks
    allowed: list[list[int] | None] = field(default_factory=list)  # of each of the N, by a grammar
    soft_cap: float | None = None

    def logprobs(self, weights: Weights, temperature: float) -> Tensor:  # [N, vocabulary]
        logits = self.hidden @ weights.get(HEAD, weights[EMBEDDING]).T
        if self.soft_cap:
            logits = (at_least_float32(logits) / self.soft_cap).tanh() * self.soft_cap
        is_forbidden = torch.zeros(logits.shape, dtype=torch.bool)
        for row, tokens in enumerate(self.allowed):
            if tokens:
                is_forbidden[row] = ~torch.isin(torch.arange(logits.size(1)), torch.tensor(tokens))
        # exp(-1000) is 0 in float64 too, and unlike -inf it leaves entropies finite.
        return (at_least_float32(logits) / temperature).masked_fill(is_forbidden, -1000.0).log_softmax(-1)

    def is_kept(self, vocabulary: int) -> Tensor:  # bool[N, vocabulary]
        kept = torch.zeros(len(self.targets), vocabulary, dtype=torch.bool)
        for row, tokens in enumerate(self.support):
            kept[row, tokens] = True
        return kept


class Network:
    def __init__(self, folder: Path, rounds_cache: bool = False) -> None:
        model = load(folder)
        self._rounds_cache = rounds_cache
        self.decoder, self.weights = model.get_decoder(), weights_of(model)
        self.config = self.decoder.config
        self._frozen = {name: w.detach() for name, w in self.decoder.named_parameters() if FROZEN.search(name)}
        for embedding in (module for module in self.decoder.children() if isinstance(module, torch.nn.Embedding)):
            embedding.padding_idx = None  # a sampled padding token has a gradient like any other
        self._whole = model.model
        self._whole.config.image_token_id = IMAGE
        self.decoder.embed_tokens.register_forward_pre_hook(lambda _, inputs: (inputs[0].clamp(min=0),))
        self._routers: list[Tensor] = []
        self._mixtures = [i for i, layer in enumerate(self.decoder.layers) if any(map(is_router, layer.modules()))]
        self._experts = 0
        for router in filter(is_router, self.decoder.modules()):
            router.register_forward_hook(self._note_router)
            self._experts = len(getattr(router, "proj", router).weight)

    @property
    def experts_per_token(self) -> int:
        return getattr(self.config, "top_k_experts", None) or self.config.num_experts_per_tok  # Gemma 4's name first

    def __call__(self, weights: Weights, responses: list[Drawn], routes: list[Tensor] | None = None) -> Pass:
        """`routes`: those of another pass over the same responses, to follow; None: the responses' own, if any."""
        support = [tokens for s in responses for tokens in s.support or ()]
        allowed = [tokens for s in responses for tokens in s.allowed or [None] * sum(s.own)]
        responses = [call for s in responses for call in s.calls()]
        width = max(len(s.context) for s in responses) - 1
        inputs = torch.tensor([(s.context[:-1] + [0] * width)[:width] for s in responses])
        is_real = torch.arange(width) < torch.tensor([[len(s.context) - 1] for s in responses])
        predicts = [([False] * (len(s.context) - len(s.own) - 1) + s.own + [False] * width)[:width] for s in responses]
        self._routers = []
        engines = self._engines_routes(responses, width)
        with Intercepted(weights[EMBEDDING].dtype, routes, engines, self._experts) as seen, self._cache():
            own = {name: weight for name, weight in weights.items() if name in self.weights and name != HEAD}
            own |= {name: weight.to(weights[EMBEDDING].dtype) for name, weight in self._frozen.items()}
            hidden = self._hidden(own, inputs, [image for s in responses for image in s.images])
        hidden = hidden / getattr(self.config, "logits_scaling", 1)  # Granite's; megarl's critic reads it too
        real = is_real.flatten()
        return Pass(
            hidden[torch.tensor(predicts)],
            torch.tensor([token for s in responses for token in s.of_own(s.tokens)], dtype=torch.int64),
            seen.routes,
            [gap[real] for gap in seen.gaps],
            [probabilities[real] for probabilities in self._routers],
            *is_real.nonzero().T,
            support,
            allowed,
            getattr(self.config, "final_logit_softcapping", None),
        )

    def _cache(self):
        """Eager attention passes its keys and its values through repeat_kv."""
        if not self._rounds_cache:
            return nullcontext()
        module = sys.modules[type(self.decoder).__module__]
        repeat = module.repeat_kv
        return patch.object(module, "repeat_kv", lambda x, times: repeat(in_nvfp4(x), times))

    def _hidden(self, weights: Weights, inputs: Tensor, images: list[dict]) -> Tensor:
        if not images:
            return torch.func.functional_call(self.decoder, weights, (inputs,), {"use_cache": False}).last_hidden_state
        decoder = next(name for name, module in self._whole.named_children() if module is self.decoder)
        frozen = {name: one.detach().to(weights[EMBEDDING].dtype) for name, one in self._whole.named_parameters()}
        given = {name: torch.cat([image[name] for image in images]) for name in images[0]}
        if "image_grid_thw" in given:
            given["mm_token_type_ids"] = (inputs == IMAGE).int()
        else:  # tiles, which are used in their order whatever the row
            given = {name: tiles[None] for name, tiles in given.items()}
        named = frozen | {f"{decoder}.{name}": weight for name, weight in weights.items()}
        return torch.func.functional_call(self._whole, named, (inputs,), given | {"use_cache": False}).last_hidden_state

    def _engines_routes(self, responses: list[Drawn], width: int) -> list[Tensor]:
        """For each layer with experts i64[responses * width, k]; -1 where the engine has chosen none."""
        known = {row: torch.tensor(s.routes)[:width] for row, s in enumerate(responses) if s.routes}
        if not known:
            return []
        routes = torch.full((len(responses), width, *next(iter(known.values())).shape[1:]), -1)
        for row, chosen in known.items():
            routes[row, : len(chosen)] = chosen
        return [routes[:, :, layer].flatten(0, 1) for layer in self._mixtures]

    def _note_router(self, router, _, output) -> None:
        logits = output[0] if output[0].dtype == torch.float64 else output[0].to(torch.float32)
        if hasattr(router, "e_score_correction_bias"):
            scores = logits.sigmoid()
            self._routers.append(scores / scores.sum(-1, keepdim=True))
        elif hasattr(router, "per_expert_scale"):  # Gemma 4's returns probabilities
            self._routers.append(logits)
        else:  # normalising it again would cancel its gradient's rounding error, which a replay is there to show
            self._routers.append(logits.softmax(-1))


class Intercepted(TorchFunctionMode):
    """Records or dictates what torch.topk chooses, with which every family routes. In float64, it also keeps
    transformers from computing norms, softmaxes and routers in float32."""

    def __init__(self, dtype: torch.dtype, given: list[Tensor] | None, engines: list[Tensor], experts: int) -> None:
        super().__init__()
        self._is_exact, self._given, self._engines = dtype == torch.float64, given, engines
        self._experts, self._layer = experts, 0
        self.routes: list[Tensor] = []
        self.gaps: list[Tensor] = []

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if function is torch.topk:
            return self._topk(*args, **kwargs)
        if self._is_exact:
            function = Tensor.double if function is Tensor.float else function
            args = [torch.float64 if arg is torch.float32 else arg for arg in args]
            kwargs = {name: torch.float64 if arg is torch.float32 else arg for name, arg in kwargs.items()}
        return function(*args, **kwargs)

    def _topk(self, scores: Tensor, k: int, dim: int = -1, sorted: bool = True) -> tuple[Tensor, Tensor]:
        if self._given:
            chosen = self._given[len(self.routes)]
        elif self._engines:  # a layer's earlier choices, of groups, then decide nothing
            chosen = scores.topk(k, dim).indices
            if scores.dim() == 2 and scores.size(1) == self._experts:
                given, self._layer = self._engines[self._layer], self._layer + 1
                chosen = torch.where(given >= 0, given, chosen)
        else:
            chosen = scores.topk(k, dim).indices
            self.gaps += [gap_after(scores, k)] if k < scores.size(dim) else []
        self.routes.append(chosen)
        return scores.gather(dim, chosen), chosen


def in_nvfp4(x: Tensor) -> Tensor:
    """The nearest E2M1 number times an E4M3 scale for every 16 values, with the gradient of x itself."""
    blocks = x.detach().double().unflatten(-1, (-1, 16))
    scales = (blocks.abs().amax(-1, keepdim=True) / 6).clamp(2**-9, 448).to(torch.float8_e4m3fn).double()
    grid = torch.tensor([0, 1, 2, 4, 0.5, 1.5, 3, 6], dtype=torch.float64)  # a tie goes to the first, which is even
    nearest = grid[((blocks.abs() / scales)[..., None] - grid).abs().argmin(-1)] * scales * blocks.sign()
    return nearest.flatten(-2).to(x.dtype) + (x - x.detach())


def is_router(module: torch.nn.Module) -> bool:
    return type(module).__name__.endswith("Router")


def gap_after(scores: Tensor, k: int) -> Tensor:
    best = scores.detach().double().topk(k + 1).values
    return (best[:, -2] - best[:, -1]).clamp(max=1)


def at_least_float32(values: Tensor) -> Tensor:
    return values.float() if values.dtype == torch.bfloat16 else values


def load(folder: Path):
    is_wrapped = hasattr(transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False), "text_config")
    auto = transformers.AutoModelForImageTextToText if is_wrapped else transformers.AutoModelForCausalLM
    options = {"attn_implementation": "eager", "experts_implementation": "eager", "trust_remote_code": False}
    model = auto.from_pretrained(folder, dtype=torch.float64, **options, **unclamped(folder)).eval()
    if hasattr(decoder := model.get_decoder(), "embeddings"):  # Nemotron's, under every other model's name
        decoder.embed_tokens = decoder._modules.pop("embeddings")
        decoder.__class__ = type(type(decoder).__name__, (type(decoder),), {"embeddings": property(_embedding_of)})
    return model


def unclamped(folder: Path) -> dict[str, float]:
    """What from_pretrained needs to compute as vLLM does: transformers 5.19 clamps Mamba's time steps."""
    return {"time_step_min": 1e-30} if "time_step_min" in (Path(folder) / "config.json").read_text() else {}


def _embedding_of(decoder):
    return decoder.embed_tokens


def weights_of(model) -> Weights:
    weights = {name: w.detach() for name, w in model.get_decoder().named_parameters() if not FROZEN.search(name)}
    is_tied = model.lm_head.weight is model.get_decoder().embed_tokens.weight
    return weights if is_tied else weights | {HEAD: model.lm_head.weight.detach()}


def network_in(folder: Path, rounds_cache: bool = False) -> Network:
    files = tuple(sorted((file.name, file.stat().st_mtime_ns) for file in folder.iterdir()))
    return _network_in(folder, files, rounds_cache)


@lru_cache(maxsize=8)
def _network_in(folder: Path, _files: tuple, rounds_cache: bool) -> Network:
    return Network(folder, rounds_cache)
