"""The tensors of Gemma 4's and Nemotron's layers for listed_folders.py, spelled out as published files have them."""

LETTERS = {"mamba": "M", "attention": "*", "moe": "E"}


def gemma4_shapes(text):
    """Return the decoder's tensors. Layers that reuse keys and values have unused projections for them."""
    hidden, count, own = text["hidden_size"], text["num_hidden_layers"], text["hidden_size_per_layer_input"]
    shapes = {"embed_tokens.weight": (text["vocab_size"], hidden), "norm.weight": (hidden,)}
    if own:
        shapes["embed_tokens_per_layer.weight"] = (text["vocab_size"], count * own)
        shapes |= {
            "per_layer_model_projection.weight": (count * own, hidden),
            "per_layer_projection_norm.weight": (own,),
        }
    for number in range(count):
        shapes |= {f"layers.{number}.{name}": shape for name, shape in _gemma4_layer(text, number).items()}
    return shapes


def _gemma4_layer(text, number):
    hidden, is_global = text["hidden_size"], text["layer_types"][number] == "full_attention"
    size, keys_are_values = text["global_head_dim" if is_global else "head_dim"], is_global and text["attention_k_eq_v"]
    queries = text["num_attention_heads"] * size
    keys = text["num_global_key_value_heads" if keys_are_values else "num_key_value_heads"] * size
    is_wide = text["use_double_wide_mlp"] and number >= text["num_hidden_layers"] - text["num_kv_shared_layers"]
    features = text["intermediate_size"] * (2 if is_wide else 1)
    weights = {"self_attn.q_proj": (queries, hidden), "self_attn.o_proj": (hidden, queries)}
    weights |= {f"self_attn.{part}_proj": (keys, hidden) for part in ("k" if keys_are_values else "kv")}
    weights |= {"self_attn.q_norm": (size,), "self_attn.k_norm": (size,), "mlp.down_proj": (hidden, features)}
    weights |= {"mlp.gate_proj": (features, hidden), "mlp.up_proj": (features, hidden)}
    norms = ["input_layernorm", "post_attention_layernorm", "pre_feedforward_layernorm", "post_feedforward_layernorm"]
    others = {"layer_scalar": (1,)}
    if own := text["hidden_size_per_layer_input"]:
        weights |= {"per_layer_input_gate": (own, hidden), "per_layer_projection": (hidden, own)}
        norms += ["post_per_layer_input_norm"]
    if text["enable_moe_block"]:
        count, features = text["num_experts"], text["moe_intermediate_size"]
        weights["router.proj"] = (count, hidden)
        norms += ["pre_feedforward_layernorm_2", "post_feedforward_layernorm_1", "post_feedforward_layernorm_2"]
        others |= {"router.scale": (hidden,), "router.per_expert_scale": (count,)}
        others |= {
            "experts.gate_up_proj": (count, 2 * features, hidden),
            "experts.down_proj": (count, hidden, features),
        }
    weights |= dict.fromkeys(norms, (hidden,))
    return {f"{module}.weight": shape for module, shape in weights.items()} | others


def nemotron_shapes(keys):
    hidden, vocabulary = keys["hidden_size"], keys["vocab_size"]
    shapes = dict.fromkeys(("backbone.embeddings.weight", "lm_head.weight"), (vocabulary, hidden))
    shapes["backbone.norm_f.weight"] = (hidden,)
    pattern = keys["hybrid_override_pattern"] or [LETTERS[kind] for kind in keys["layers_block_type"]]
    layers = {f"backbone.layers.{number}.": letter for number, letter in enumerate(pattern)}
    if keys["num_nextn_predict_layers"]:
        layers |= {"mtp.layers.0.": "*", "mtp.layers.1.": "E"}
        shapes |= {
            "mtp.layers.0.eh_proj.weight": (hidden, 2 * hidden),
            "mtp.layers.1.final_layernorm.weight": (hidden,),
        }
    for prefix, letter in layers.items():
        shapes[f"{prefix}norm.weight"] = (hidden,)
        shapes |= {f"{prefix}mixer.{name}": shape for name, shape in _nemotron_mixer(keys, letter).items()}
    return shapes


def _nemotron_mixer(keys, letter):
    hidden = keys["hidden_size"]
    if letter == "M":
        heads, inner = keys["mamba_num_heads"], keys["mamba_num_heads"] * keys["mamba_head_dim"]
        channels = inner + 2 * keys["n_groups"] * keys["ssm_state_size"]
        shapes = {"in_proj.weight": (inner + channels + heads, hidden), "out_proj.weight": (hidden, inner)}
        shapes |= {"conv1d.weight": (channels, 1, 4), "conv1d.bias": (channels,), "norm.weight": (inner,)}
        return shapes | dict.fromkeys(("A_log", "D", "dt_bias"), (heads,))
    if letter == "*":
        size = keys["head_dim"] or keys["attention_head_dim"]
        queries, values = keys["num_attention_heads"] * size, keys["num_key_value_heads"] * size
        shapes = {"q_proj.weight": (queries, hidden), "o_proj.weight": (hidden, queries)}
        return shapes | dict.fromkeys(("k_proj.weight", "v_proj.weight"), (values, hidden))
    if letter == "-":
        return _ungated("", hidden, keys["intermediate_size"])
    count, latent = keys["n_routed_experts"], keys["moe_latent_size"]
    shapes = {"gate.weight": (count, hidden), "gate.e_score_correction_bias": (count,)}
    shapes |= _ungated("shared_experts.", hidden, keys["moe_shared_expert_intermediate_size"])
    for expert in range(count):
        shapes |= _ungated(f"experts.{expert}.", latent or hidden, keys["moe_intermediate_size"])
    if latent:
        shapes |= {"fc1_latent_proj.weight": (latent, hidden), "fc2_latent_proj.weight": (hidden, latent)}
    return shapes


def _ungated(prefix, inputs, features):
    return {f"{prefix}up_proj.weight": (features, inputs), f"{prefix}down_proj.weight": (inputs, features)}
