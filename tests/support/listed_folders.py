"""Write a row of listed_models.py as a folder: its keys, tensor names, dtypes and tokenizer files, at small sizes.

The names are spelled out here, and come neither from megarl's weight table nor from transformers' decoders.
"""

import base64
import json
import re
from collections import defaultdict
from copy import deepcopy
from pathlib import Path

import torch
from listed_layers import gemma4_shapes, nemotron_shapes
from listed_models import QUANTIZED, TIE
from safetensors.torch import save_file
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers

SMALL = {"hidden_size": 256, "intermediate_size": 128, "num_attention_heads": 4, "vocab_size": 384}
SMALL |= dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 16)
SMALL |= {"moe_intermediate_size": 64, "q_lora_rank": 64, "first_k_dense_replace": 1, "sliding_window": 8}
SMALL |= {"linear_num_key_heads": 2, "linear_num_value_heads": 4, "shared_expert_intermediate_size": 96}
SMALL |= {"hidden_size_per_layer_input": 16, "vocab_size_per_layer_input": 384, "num_kv_shared_layers": 2}
SMALL |= {"mamba_num_heads": 4, "n_groups": 2, "moe_shared_expert_intermediate_size": 96, "moe_latent_size": 96}
SMALL |= {"shared_intermediate_size": 128, "mamba_d_head": 4}
SMALL |= {
    "hc_lowrank": 16,
    "ple_embed_dim": 64,
    "ngram_vocab_size_base": 2,
    "split_ngram_parts": 3,
    "indexer_budget": 8,
}
PRIMES = [2, 3, 5, 7, 11, 13, 17, 19, 23, 29, 31, 37, 41, 43, 47, 53]  # the rows of Qwen4's heads: 381, padded to 384
SMALL_VISION = {"depth": 3, "num_hidden_layers": 1, "hidden_size": 32, "intermediate_size": 48, "out_hidden_size": 256}
SMALL_VISION |= {"num_heads": 2, "num_attention_heads": 2, "num_position_embeddings": 16}
SMALL_VISION |= {"deepstack_visual_indexes": [0, 1, 2]}
SMALL_VISION |= {"num_key_value_heads": 2, "head_dim": 16, "position_embedding_size": 16}
SPECIAL = ("<unk>", "<s>", "</s>", "<pad>", "<end>")
MERGED = ("th", "the", " the", "in", " in")
WORDS = r" ?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+|\s+"
E2M1 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6])


def write_listed(row, folder: Path) -> dict[str, torch.Tensor]:
    """Return the folder's tensors as they are without quantization."""
    folder.mkdir(parents=True)
    torch.manual_seed(0)
    keys = shrunk(row.keys, _write_tokenizer(row, folder))
    (folder / "config.json").write_text(json.dumps(keys, indent=2))
    values, stored = {}, {}
    for name, shape in tensor_shapes(row, keys).items():
        dtype = next((dtype for end, dtype in row.dtypes.items() if name.endswith(end)), row.dtype)
        value = _random(name, shape, keys["model_type"]).to(getattr(torch, dtype))
        if name == "lm_head.weight" and "lm_head" in row.extra:
            value = values["model.embed_tokens.weight"].clone()
        values[name], parts = _quantized(name, value, keys.get(QUANTIZED) or {})
        stored |= parts
    if keys["model_type"].startswith("qwen4"):
        sizes = torch.tensor(PRIMES)
        hashing = {"ngram_heads_vocab_sizes": sizes, "ngram_heads_offsets": sizes.cumsum(0) - sizes}
        hashing["layer_multipliers"] = torch.tensor([23703573157769, 20109073645365, 8052911324071])
        for tensors in (values, stored):
            tensors |= _under("model.language_model.layers.1.ple.ple_embedding.", hashing)
    files = {name: f"model-0000{1 + i % 2}-of-00002.safetensors" for i, name in enumerate(stored)}
    for file in set(files.values()):
        save_file({name: stored[name] for name in stored if files[name] == file}, folder / file, {"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    for name in row.extra:
        if name == "consolidated.safetensors":
            save_file({"tok_embeddings.weight": torch.zeros(2, 2)}, folder / name)
        elif "." in name:
            (folder / name).write_text("{}")
    return values


def shrunk(keys, first_special):
    """Change only sizes and token ids. Heads keep their size, and a layer of each kind stays."""
    keys = deepcopy(keys)
    text = keys.get("text_config", keys)
    heads, kv_heads = text.get("num_attention_heads"), text.get("num_key_value_heads")
    for level in (keys, text):
        level |= {key: value for key, value in SMALL.items() if level.get(key)}
        for key in [key for key in level if re.search("_token_(id|index)$", key) and level[key] is not None]:
            number = first_special + {"bos": 1, "eos": 2}.get(key[:3], 3)
            level[key] = [number, first_special + 4] if isinstance(level[key], list) else number
    layers = 6 if "gemma" in keys["model_type"] else 4 if re.match("qwen3_5|qwen4", keys["model_type"]) else 2
    if keys["model_type"] in ("smollm3", "olmo3"):
        layers = 4
    if "full_attn_mod" in keys:  # Phi-4-mini, whose factors are for heads of 128, and whose window hides no token
        text |= {"hidden_size": 512, "sliding_window": 262144}
    if keys["model_type"].startswith("gemma4"):
        text["layer_types"] = text["layer_types"][-2:] * 3
        text |= {"num_global_key_value_heads": 1} if text["num_global_key_value_heads"] else {}
    if keys["model_type"] == "qwen2_5_vl":
        text["rope_scaling"]["mrope_section"] = [8, 12, 12]
    text |= {"num_hidden_layers": layers, "vocab_size": SMALL["vocab_size"]}
    if keys["model_type"] == "nemotron_h":
        pattern = "hybrid_override_pattern" if "hybrid_override_pattern" in text else "layers_block_type"
        kinds = [*dict.fromkeys(text[pattern])]
        text |= {pattern: kinds if pattern == "layers_block_type" else "".join(kinds), "num_hidden_layers": 3}
        text |= {"num_experts_per_tok": 6} if "num_experts_per_tok" in text else {}
    text |= {"num_key_value_heads": 4 if kv_heads == heads else min(kv_heads, 2)} if kv_heads else {}
    text |= {"layer_types": text["layer_types"][:layers]} if "layer_types" in text else {}
    if vision := keys.get("vision_config"):
        vision |= {key: value for key, value in SMALL_VISION.items() if vision.get(key)}
    return keys


def tensor_shapes(row, keys):
    kind, text = keys["model_type"], defaultdict(lambda: None, keys.get("text_config", keys))
    if kind == "nemotron_h":
        return nemotron_shapes(text)
    if kind.startswith("gemma4"):
        return _under("model.language_model.", gemma4_shapes(text)) | (
            _encoder(keys) if "vision_config" in keys else {}
        )
    hidden, layers, vocabulary = text["hidden_size"], text["num_hidden_layers"], text["vocab_size"] or 262208
    decoder = {"gemma3": "language_model.model.", "idefics3": "model.text_model."}.get(kind, "model.language_model.")
    decoder = decoder if "text_config" in keys else "model."
    shapes = {f"{decoder}embed_tokens.weight": (vocabulary, hidden), f"{decoder}norm.weight": (hidden,)}
    if not keys.get(TIE, True) or "lm_head" in row.extra:
        shapes["lm_head.weight"] = (vocabulary, hidden)
    for i in range(layers + (text["num_nextn_predict_layers"] or 0)):
        own = _layer(row, kind, text, i, "model." in row.stacked)
        if i == layers:
            own |= _norms(hidden, "enorm", "hnorm", "shared_head.norm") | {"eh_proj.weight": (hidden, 2 * hidden)}
            own |= dict.fromkeys(("embed_tokens.weight", "shared_head.head.weight"), (vocabulary, hidden))
        shapes |= _under(f"{decoder}layers.{i}.", own)
    if text["mtp_num_hidden_layers"]:
        own = _under("layers.0.", _layer(row, kind, text, 3, "mtp." in row.stacked)) | {
            "fc.weight": (hidden, 2 * hidden)
        }
        shapes |= _under("mtp.", own | _norms(hidden, "norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"))
    shapes = _as_qwen4(shapes, text) if kind.startswith("qwen4") else shapes
    return shapes | (_encoder(keys) if "vision_config" in keys else {})


def _as_qwen4(shapes, text):
    """Gates take the place of the decoder's norms; attention gets an indexer, and the second layer n-grams."""
    hidden, rank, size, embedded = (text[k] for k in ("hidden_size", "hc_lowrank", "indexer_head_dim", "ple_embed_dim"))
    wide, decoder = 4 * hidden, "model.language_model."
    mixer = {"input_mix_weight_down.weight": (rank, wide), "input_mix_weight_up.weight": (wide, rank)}
    mixer |= _norms(wide, "hc_norm")
    added = _under("hyper_connection_mixer.", mixer)
    for i in range(4):
        for block in ("attn", "mlp"):
            added |= _under(f"layers.{i}.{block}_hyper_connection.", mixer | {"block_inject_weight.weight": (4, wide)})
    indexer = {"index_qk_proj.weight": (5 * size, hidden)} | _norms(size, "q_layernorm", "k_layernorm")
    ngrams = {"key_proj.weight": (wide, embedded), "value_proj.weight": (hidden, embedded)}
    ngrams |= {"conv1d.weight": (wide, 1, 4)} | _norms(wide, "norm_key", "norm_query", "norm_conv")
    ngrams |= {f"ple_embedding.ngram_embedding.shard_{i}.weight": (128, embedded // 16) for i in range(3)}
    added |= _under("layers.3.self_attn.indexer.", indexer) | _under("layers.1.ple.", ngrams)
    kept = {name: shape for name, shape in shapes.items() if not re.search(r"_layernorm|model\.norm", name)}
    return kept | _under(decoder, added)


def _layer(row, kind, text, number, is_stacked):
    hidden = text["hidden_size"]
    shapes = _norms(hidden, "input_layernorm", "post_attention_layernorm")
    if kind == "olmo3":
        shapes = _norms(hidden, "post_attention_layernorm", "post_feedforward_layernorm")
    if "gemma" in kind:
        shapes |= _norms(hidden, "pre_feedforward_layernorm", "post_feedforward_layernorm")
    if text["linear_num_key_heads"] and text["layer_types"][number] == "linear_attention":
        shapes |= _under("linear_attn.", _delta_net(text))
    else:
        shapes |= _under("self_attn.", _latent_attention(text) if text["kv_lora_rank"] else _attention(kind, text))
    if "inv_freq" in row.extra:
        shapes["self_attn.rotary_emb.inv_freq"] = (32,)
    if features := text["shared_intermediate_size"]:
        mlp = {"input_linear.weight": (2 * features, hidden), "output_linear.weight": (hidden, features)}
        return shapes | _under("shared_mlp.", mlp)
    has_experts = text["num_experts_per_tok"] and number >= (text["first_k_dense_replace"] or 0)
    mlp = _experts(kind, text, is_stacked) if has_experts else _mlp(hidden, text["intermediate_size"])
    if kind == "phi3":
        features = text["intermediate_size"]
        mlp = {"gate_up_proj.weight": (2 * features, hidden), "down_proj.weight": (hidden, features)}
    return shapes | _under("mlp.", mlp)


def _attention(kind, text):
    hidden, heads, kv_heads = text["hidden_size"], text["num_attention_heads"] or 8, text["num_key_value_heads"] or 4
    size = text["head_dim"] or (256 if kind == "gemma3" else hidden // heads)
    has_gate = text["attn_output_gate"] or kind.startswith("qwen4")
    rows = {
        "q": heads * size * (2 if has_gate else 1),
        "k": kv_heads * size,
        "v": kv_heads * size,
    }
    shapes = {f"{x}_proj.weight": (n, hidden) for x, n in rows.items()} | {"o_proj.weight": (hidden, heads * size)}
    if kind == "phi3":
        return {"qkv_proj.weight": (sum(rows.values()), hidden), "o_proj.weight": (hidden, heads * size)}
    if kind == "olmo3":
        return shapes | _norms(rows["q"], "q_norm") | _norms(rows["k"], "k_norm")
    if kind.startswith("qwen2") or text["attention_bias"]:
        shapes |= {f"{x}_proj.bias": (n,) for x, n in rows.items()}
    if kind.startswith(("qwen3", "qwen4", "gemma")) or text["use_qk_norm"]:
        shapes |= _norms(size, "q_norm", "k_norm")
    return shapes | ({"o_proj.bias": (hidden,), "sinks": (heads,)} if kind == "gpt_oss" else {})


def _latent_attention(text):
    hidden, heads, rank, latent = (
        text[k] for k in ("hidden_size", "num_attention_heads", "q_lora_rank", "kv_lora_rank")
    )
    plain, rotated, values = text["qk_nope_head_dim"], text["qk_rope_head_dim"], text["v_head_dim"]
    shapes = {"kv_a_proj_with_mqa.weight": (latent + rotated, hidden), "kv_a_layernorm.weight": (latent,)}
    shapes |= {"kv_b_proj.weight": (heads * (plain + values), latent), "o_proj.weight": (hidden, heads * values)}
    if not rank:
        return shapes | {"q_proj.weight": (heads * (plain + rotated), hidden)}
    shapes |= {"q_a_proj.weight": (rank, hidden), "q_a_layernorm.weight": (rank,)}
    return shapes | {"q_b_proj.weight": (heads * (plain + rotated), rank)}


def _delta_net(text):
    hidden, heads, size = text["hidden_size"], text["linear_num_value_heads"], text["linear_value_head_dim"]
    channels = 2 * text["linear_num_key_heads"] * text["linear_key_head_dim"] + heads * size
    rows = {"qkv": channels, "z": heads * size, "a": heads, "b": heads}
    shapes = {f"in_proj_{x}.weight": (n, hidden) for x, n in rows.items()} | {"out_proj.weight": (hidden, heads * size)}
    return shapes | {"conv1d.weight": (channels, 1, 4), "A_log": (heads,), "dt_bias": (heads,), "norm.weight": (size,)}


def _experts(kind, text, is_stacked):
    hidden, features = text["hidden_size"], text["moe_intermediate_size"] or text["intermediate_size"]
    count = text["num_experts"] or text["n_routed_experts"] or text["num_local_experts"]
    if kind == "gpt_oss":
        own = {"gate_up_proj": (count, hidden, 2 * features), "gate_up_proj_bias": (count, 2 * features)}
        own |= {"down_proj": (count, features, hidden), "down_proj_bias": (count, hidden)}
        return _under("experts.", own) | {"router.weight": (count, hidden), "router.bias": (count,)}
    shapes = {"gate.weight": (count, hidden)}
    if kind == "qwen3_vl_moe":
        shapes |= {
            "experts.gate_up_proj": (count, hidden, 2 * features),
            "experts.down_proj": (count, features, hidden),
        }
    elif is_stacked:
        shapes |= {
            "experts.gate_up_proj": (count, 2 * features, hidden),
            "experts.down_proj": (count, hidden, features),
        }
    for i in range(0 if is_stacked else count):
        shapes |= _under(f"experts.{i}.", _mlp(hidden, features))
    if shared := text["n_shared_experts"]:
        shapes |= _under("shared_experts.", _mlp(hidden, shared * features)) | {
            "gate.e_score_correction_bias": (count,)
        }
    if shared := text["shared_expert_intermediate_size"]:
        shapes |= _under("shared_expert.", _mlp(hidden, shared)) | {"shared_expert_gate.weight": (1, hidden)}
    return shapes


def _mlp(hidden, features):
    return dict.fromkeys(("gate_proj.weight", "up_proj.weight"), (features, hidden)) | {
        "down_proj.weight": (hidden, features)
    }


def _norms(size, *modules):
    return {f"{module}.weight": (size,) for module in modules}


def _under(prefix, shapes):
    return {prefix + name: shape for name, shape in shapes.items()}


def _encoder(keys):
    from transformers import AutoConfig, AutoModel

    with torch.device("meta"):
        keys = json.loads(json.dumps(keys).replace("qwen4_moe", "qwen4_exp"))  # which every tested release has
    model = AutoModel.from_config(AutoConfig.for_model(**keys))
    shapes = {n: tuple(t.shape) for n, t in model.state_dict().items() if not n.startswith(("language_", "text_"))}
    if keys["model_type"] == "qwen2_5_vl":
        return shapes
    if keys["model_type"] != "gemma3":
        return _under("model.", shapes)
    return {re.sub(r"^vision_tower\.(vision_model\.)?", "vision_tower.vision_model.", n): s for n, s in shapes.items()}


def _random(name, shape, kind):
    if name.endswith("A_log"):
        return torch.empty(shape).uniform_(-3.5, -2)
    if len(shape) > 1:
        return torch.randn(shape) / max(shape[-1], 16) ** 0.5
    if kind.startswith("gemma4") and name.endswith(("k_norm.weight", "scalar", "scale")):
        return (1 + 0.1 * torch.randn(shape)) * (0.1 if "k_norm" in name else 1)  # attention has no other scale
    adds_one = kind.startswith(("gemma3", "qwen3_5")) and "linear_attn" not in name
    return 0.1 * torch.randn(shape) + ("norm" in name and not adds_one)


def _quantized(name, value, settings):
    """Return what a tensor dequantizes to, exactly, and what the files hold of it. Scales are powers of two."""
    method = settings.get("quant_method")
    if method == "mxfp4" and name.endswith(("gate_up_proj", "down_proj")):
        experts, inputs, outputs = value.shape
        codes = torch.randint(16, (experts, outputs, inputs // 32, 32), dtype=torch.uint8)
        scales = torch.randint(120, 123, codes.shape[:-1], dtype=torch.uint8)
        exact = (E2M1[codes.int()] * 2 ** (scales[..., None] - 127.0)).flatten(2).transpose(1, 2).bfloat16()
        return exact, {f"{name}_blocks": codes[..., ::2] + 16 * codes[..., 1::2], f"{name}_scales": scales}
    is_linear = re.search(r"\.(\w+_proj(_with_mqa|_qkv|_z)?)\.weight$", name) and not re.search("eh_proj|visual", name)
    if method in (None, "mxfp4") or not is_linear or (method == "fbgemm_fp8" and ".mlp." not in name):
        return value, {name: value}
    (rows, columns), suffix = value.shape, "_scale_inv" if method == "fp8" else "_scale"
    height, width = settings.get("weight_block_size", (1, columns))
    scales = 2.0 ** torch.randint(-8, -5, (-(-rows // height), -(-columns // width)))
    spread = scales.repeat_interleave(height, 0).repeat_interleave(width, 1)[:rows, :columns]
    small = (value / spread).to(torch.float8_e4m3fn)
    return (small.float() * spread).bfloat16(), {name: small, name + suffix: scales}


def _write_tokenizer(row, folder):
    """Return the id of the first special token."""
    settings = dict(zip(("unk_token", "bos_token", "eos_token", "pad_token"), SPECIAL, strict=False))
    settings |= {"tokenizer_class": row.tokenizer_class, "chat_template": "{{ messages[0].content }}<end>"}
    if row.vocabulary == "tiktoken":
        ranks = [bytes([i]) for i in range(256)] + [token.encode() for token in MERGED]
        lines = [f"{base64.b64encode(token).decode()} {rank}\n" for rank, token in enumerate(ranks)]
        (folder / "tiktoken.model").write_text("".join(lines))
        (folder / "tokenization_own.py").write_text(f"raise SystemExit('remote code was run')\npat_str = {WORDS!r}\n")
        settings["auto_map"], first = {"AutoTokenizer": ["tokenization_own.TikTokenTokenizer", None]}, len(ranks)
    else:
        tokenizer = _sentencepiece() if row.vocabulary == "sentencepiece" else _byte_level()
        first = tokenizer.get_vocab_size()
        tokenizer.add_special_tokens([AddedToken(token, normalized=False, special=True) for token in SPECIAL])
        tokenizer.save(str(folder / "tokenizer.json"))
    settings["added_tokens_decoder"] = {
        first + i: {"content": token, "special": True} for i, token in enumerate(SPECIAL)
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    return first


def _bpe(alphabet, space, **options):
    merges = [("t", "h"), ("th", "e"), (space, "the"), ("i", "n"), (space, "in")]
    tokens = [*alphabet, *map("".join, merges)]
    return Tokenizer(models.BPE({token: i for i, token in enumerate(tokens)}, merges, **options))


def _byte_level():
    tokenizer = _bpe(sorted(pre_tokenizers.ByteLevel.alphabet()), "Ġ")
    steps = [pre_tokenizers.Split(Regex(WORDS), "isolated"), pre_tokenizers.ByteLevel(False, use_regex=False)]
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.Sequence(steps), decoders.ByteLevel()
    return tokenizer


def _sentencepiece():
    tokenizer = _bpe([*(f"<0x{i:02X}>" for i in range(256)), *"▁thein"], "▁", byte_fallback=True)
    tokenizer.normalizer = normalizers.Replace(" ", "▁")
    tokenizer.decoder = decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()])
    return tokenizer
