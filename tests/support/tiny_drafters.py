"""Tiny EAGLE-3, DFlash and DSpark drafters in plain torch, in their publishers' layouts.

They learn from the built-in model's own samples. `replayed_length` predicts their acceptance without an engine.
"""

import json
from typing import NamedTuple

import torch
import torch.nn.functional as F
from safetensors.torch import save_file
from torch import nn
from transformers import AutoModelForCausalLM

from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data.generators.arithmetic import problems, tokenizer
from megarl.models.family import architecture, read_hf_config

DRAFTS, PROMPT, TOKENS = 4, 6, 24
HEADS, KV_HEADS, HEAD_DIM, FEATURES, MARKOV_RANK, MASK, THETA, EPS = 4, 2, 32, 128, 16, 31, 10000.0, 1e-6
LAYERS = [0, 1]  # of the policy, whose outputs they read


class Layout(NamedTuple):
    is_eagle: bool = False
    has_qk_norm: bool = True
    drafts_at_anchor: bool = False  # else a block has one more position, and only its masked ones draft
    markov_rank: int = 0
    copies: tuple[str, ...] = ("embed_tokens.weight", "lm_head.weight")  # of the policy's
    dropped_tokens: int = 0  # the first ones, which its output layer lacks


LAYOUTS = {
    "eagle3_specforge": Layout(is_eagle=True, has_qk_norm=False, copies=("lm_head.weight",), dropped_tokens=1),
    "eagle3_deepseek": Layout(is_eagle=True),
    "dflash_zlab": Layout(copies=()),
    "dflash_speculators": Layout(),
    "dflash_deepseek": Layout(drafts_at_anchor=True),
    "dspark_deepseek": Layout(drafts_at_anchor=True, markov_rank=MARKOV_RANK),
    "dspark_specforge": Layout(drafts_at_anchor=True, markov_rank=MARKOV_RANK, copies=()),
}


def linear(inputs, outputs):
    return nn.Linear(inputs, outputs, bias=False)


def rotated(heads, positions):
    angles = positions[:, None] * THETA ** -(torch.arange(0, HEAD_DIM, 2) / HEAD_DIM)
    first, second = heads.chunk(2, -1)
    return torch.cat([first * angles.cos() - second * angles.sin(), second * angles.cos() + first * angles.sin()], -1)


class Layer(nn.Module):
    def __init__(self, hidden, layout):
        super().__init__()
        inputs = 2 * hidden if layout.is_eagle else hidden
        counts = {"q_proj": HEADS, "k_proj": KV_HEADS, "v_proj": KV_HEADS}
        attention = {name: linear(inputs, count * HEAD_DIM) for name, count in counts.items()}
        for name in ("q_norm", "k_norm"):
            attention[name] = nn.RMSNorm(HEAD_DIM, EPS) if layout.has_qk_norm else nn.Identity()
        self.self_attn = nn.ModuleDict(attention | {"o_proj": linear(HEADS * HEAD_DIM, hidden)})
        self.mlp = nn.ModuleDict({name: linear(hidden, FEATURES) for name in ("gate_proj", "up_proj")})
        self.mlp["down_proj"] = linear(FEATURES, hidden)
        self.input_layernorm, self.post_attention_layernorm = nn.RMSNorm(hidden, EPS), nn.RMSNorm(hidden, EPS)
        if layout.is_eagle:
            self.hidden_norm = nn.RMSNorm(hidden, EPS)

    def forward(self, residual, inputs, positions, mask):
        """All of `inputs` give keys and values. Their last rows, those of `residual`, give the queries."""
        attention, rows = self.self_attn, residual.size(1)
        projected = attention.q_proj(inputs[:, -rows:]), attention.k_proj(inputs), attention.v_proj(inputs)
        queries, keys, values = (part.unflatten(-1, (-1, HEAD_DIM)).transpose(1, 2) for part in projected)
        queries, keys = (
            rotated(attention.q_norm(queries), positions[-rows:]),
            rotated(attention.k_norm(keys), positions),
        )
        attended = F.scaled_dot_product_attention(queries, keys, values, mask, enable_gqa=True)
        residual = residual + attention.o_proj(attended.transpose(1, 2).flatten(2))
        normed = self.post_attention_layernorm(residual)
        return residual + self.mlp.down_proj(F.silu(self.mlp.gate_proj(normed)) * self.mlp.up_proj(normed))


class Drafter(nn.Module):
    def __init__(self, name, hidden, vocabulary):
        super().__init__()
        self.name, self.layout = name, LAYOUTS[name]
        self.embed_tokens, self.lm_head = nn.Embedding(vocabulary, hidden), linear(hidden, vocabulary)
        self.fc, self.norm = linear(len(LAYERS) * hidden, hidden), nn.RMSNorm(hidden, EPS)
        self.layers = nn.ModuleList([Layer(hidden, self.layout)])
        if not self.layout.is_eagle:
            self.hidden_norm = nn.RMSNorm(hidden, EPS)
        if rank := self.layout.markov_rank:
            factors = {"markov_w1": nn.Embedding(vocabulary, rank), "markov_w2": linear(rank, vocabulary)}
            self.markov_head = nn.ModuleDict(factors)

    def forward(self, tokens, features, anchors):
        """Return logits [B, anchors, DRAFTS, V] of the tokens after each anchor, given that earlier drafts were right.

        An anchor is the latest sampled token. The policy has not yet run on it, so its features are not read.
        """
        draft = self._one_by_one if self.layout.is_eagle else self._as_block
        logits = self.lm_head(self.norm(draft(tokens, self.fc(features), anchors)))
        if self.layout.markov_rank:
            previous = tokens[:, anchors[:, None] + torch.arange(DRAFTS)]
            logits = logits + self.markov_head.markov_w2(self.markov_head.markov_w1(previous))
        return logits.masked_fill(torch.arange(logits.size(-1)) < self.layout.dropped_tokens, -30)

    def _as_block(self, tokens, context, anchors):
        (layer,), size = self.layers, DRAFTS + (not self.layout.drafts_at_anchor)
        places, before = anchors[:, None] + torch.arange(size), torch.arange(tokens.size(1))
        block = self.embed_tokens(tokens[:, places].masked_fill(torch.arange(size) > 0, MASK).flatten(1))
        anchor_of = anchors.repeat_interleave(size)[:, None]
        mask = torch.cat([before < anchor_of, anchor_of == anchor_of.T], 1)
        inputs = torch.cat([self.hidden_norm(context), layer.input_layernorm(block)], 1)
        outputs = layer(block, inputs, torch.cat([before, places.flatten()]), mask)
        return outputs.unflatten(1, places.shape)[:, :, -DRAFTS:]

    def _one_by_one(self, tokens, context, anchors):
        """A position reads its own features and the next token. Beyond the anchor, its output replaces the features."""
        (layer,) = self.layers

        def joined(next_tokens, hidden):
            return torch.cat([layer.input_layernorm(self.embed_tokens(next_tokens)), layer.hidden_norm(hidden)], -1)

        inputs, positions = joined(tokens[:, 1:], context[:, :-1]), torch.arange(tokens.size(1) - 1)
        outputs = [layer(context[:, :-1], inputs, positions, positions <= positions[:, None])[:, anchors - 1]]
        mask = positions < anchors[:, None]
        for draft in range(1, DRAFTS):
            inputs = torch.cat([inputs, joined(tokens[:, anchors + draft], outputs[-1])], 1)
            positions = torch.cat([positions, anchors + draft - 1])
            mask = torch.cat([mask, anchors == anchors[:, None]], 1)
            outputs.append(layer(outputs[-1], inputs, positions, mask))
        return torch.stack(outputs, 2)

    def save(self, folder, policy_layers):
        folder.mkdir(parents=True)
        (folder / "config.json").write_text(json.dumps(self._keys(policy_layers)))
        shared = {"embed_tokens.weight", "lm_head.weight"}.difference(self.layout.copies)
        tensors = {name: tensor.clone() for name, tensor in self.state_dict().items() if name not in shared}
        if dropped := self.layout.dropped_tokens:  # as the original EAGLE-3 has them
            tensors = {name.replace("layers.0.", "midlayer."): tensor for name, tensor in tensors.items()}
            tensors["lm_head.weight"] = tensors["lm_head.weight"][dropped:].clone()
            tensors["d2t"] = torch.full((len(tensors["lm_head.weight"]),), dropped)
            torch.save(tensors, folder / "pytorch_model.bin")
        else:
            save_file(tensors, folder / "model.safetensors")
        return folder

    def _keys(self, policy_layers):
        vocabulary, hidden = self.embed_tokens.weight.shape
        keys = {"model_type": "qwen3", "hidden_size": hidden, "intermediate_size": FEATURES, "vocab_size": vocabulary}
        keys |= {"num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS, "head_dim": HEAD_DIM}
        keys |= {"num_hidden_layers": 1, "max_position_embeddings": 512, "rms_norm_eps": EPS, "hidden_act": "silu"}
        keys |= {"rope_parameters": {"rope_type": "default", "rope_theta": THETA}, "tie_word_embeddings": False}
        block = {"mask_token_id": MASK, "block_size": DRAFTS + (not self.layout.drafts_at_anchor)}
        reading = {"target_layer_ids": LAYERS, "num_target_layers": policy_layers}
        markov = {"markov_rank": self.layout.markov_rank}
        if self.name == "dflash_speculators":
            outer = {"architectures": ["DFlashDraftModel"], "speculators_model_type": "dflash"}
            outer |= {"aux_hidden_state_layer_ids": [layer + 1 for layer in LAYERS], "draft_vocab_size": vocabulary}
            return outer | block | {"speculators_config": {"algorithm": "dflash"}, "transformer_layer_config": keys}
        model_class, further = {
            "eagle3_specforge": (
                "LlamaForCausalLMEagle3",
                {"model_type": "llama", "draft_vocab_size": vocabulary - self.layout.dropped_tokens}
                | {"eagle_config": {"eagle_aux_hidden_state_layer_ids": LAYERS}, "max_position_embeddings": 16},
            ),
            "eagle3_deepseek": ("Qwen3Eagle3Model", reading),
            "dflash_zlab": ("DFlashDraftModel", {"dflash_config": block | reading}),
            "dspark_specforge": ("DSparkDraftModel", {"dflash_config": block | reading | markov}),
        }.get(self.name, ("Qwen3DSparkModel", block | reading | markov))
        return keys | {"architectures": [model_class]} | further


def prompts(count, split):
    encoded = map(tokenizer().encode, [row.question for row in problems(0, 8 * count, split)])
    return [ids for ids in encoded if len(ids) == PROMPT][:count]


def built_in_policy(dtype=torch.float32):
    return AutoModelForCausalLM.from_pretrained(BUILT_IN_MODEL, dtype=dtype).requires_grad_(False)


def scored(policy, tokens):
    """Return the outputs of the policy's layers, and its probabilities of each next token."""
    outputs = []
    hooks = [layer.register_forward_hook(lambda _, __, output: outputs.append(output)) for layer in policy.model.layers]
    probabilities = policy(tokens).logits.softmax(-1)
    for hook in hooks:
        hook.remove()
    return torch.cat(outputs, -1), probabilities


def continued(policy, tokens, count):
    cache, latest = None, tokens
    for _ in range(count):
        output = policy(latest, past_key_values=cache, use_cache=True)
        cache, latest = output.past_key_values, torch.multinomial(output.logits[:, -1].softmax(-1), 1)
        tokens = torch.cat([tokens, latest], 1)
    return tokens


def write_untrained(name, policy_folder, folder):
    """Write a drafter with random weights for any model."""
    arch = architecture(read_hf_config(policy_folder))
    with torch.random.fork_rng():
        torch.manual_seed(0)
        Drafter(name, arch.hidden_size, arch.vocab_size).save(folder, arch.num_layers)


def trained(name, steps=300):
    """Return a drafter of the built-in model, trained on that model's probabilities of its own samples."""
    torch.manual_seed(0)
    policy = built_in_policy()
    drafter = Drafter(name, policy.config.hidden_size, policy.config.vocab_size)
    drafter.embed_tokens, drafter.lm_head = policy.model.embed_tokens, policy.lm_head
    tokens = continued(policy, torch.tensor(prompts(256, "train")), TOKENS + DRAFTS + 1)
    features, probabilities = scored(policy, tokens)
    optimizer = torch.optim.Adam([parameter for parameter in drafter.parameters() if parameter.requires_grad])
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 5e-3 * min(1, 2 * (1 - step / steps))
        rows, anchors = torch.randint(len(tokens), (16,)), PROMPT + torch.randperm(TOKENS)[:8]
        logprobs = drafter(tokens[rows], features[rows], anchors).log_softmax(-1)
        loss = -(probabilities[rows][:, anchors[:, None] + torch.arange(DRAFTS)] * logprobs).sum(-1).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    return drafter.requires_grad_(False)


def replayed_length(policy, drafter, responses):
    """Return the tokens per decode step with which greedy drafts yield these (prompt, tokens, weight versions).

    A draft is accepted exactly if it is the sampled token. The first token of each weight version comes from a prefill.
    The drafts of a last step may reach beyond the response, so the policy continues it.
    """
    gains = []
    for prompt, response, versions in responses:
        tokens = continued(policy, torch.tensor([prompt + response]), DRAFTS + 1)
        anchors = torch.arange(len(prompt), len(prompt + response))
        drafts = drafter(tokens, scored(policy, tokens)[0], anchors)[0].argmax(-1)
        accepted = (drafts == tokens[0, anchors[:, None] + 1 + torch.arange(DRAFTS)]).cumprod(-1).sum(-1).tolist()
        anchor = 0
        while anchor < len(response) - 1:
            if versions[anchor + 1] != versions[anchor]:
                anchor += 1
            else:
                gains.append(1 + accepted[anchor])
                anchor += gains[-1]
    return sum(gains) / len(gains)
