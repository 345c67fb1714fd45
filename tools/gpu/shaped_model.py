"""Models with a published shape and random weights, whose responses end with a fixed chance after each token.

Their lengths vary as a trained model's do, without a switch in any trainer. Such a model has maximal entropy and no
outliers: it shows speed and memory, but says little about the limits of checks.
"""

from pathlib import Path
from typing import Any

import torch

from gpu.record import only_process

_QWEN = {"vocab_size": 151936, "num_key_value_heads": 2, "max_position_embeddings": 32768, "rope_theta": 1e6}
SHAPES: dict[str, dict[str, Any]] = {
    "toy": {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 2},
    "0.5B": {"hidden_size": 896, "intermediate_size": 4864, "num_hidden_layers": 24, "num_attention_heads": 14},
    "1.5B": {"hidden_size": 1536, "intermediate_size": 8960, "num_hidden_layers": 28, "num_attention_heads": 12},
}
SHAPES["toy"]["vocab_size"] = 320
SPECIAL_TOKENS = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
PAD, END = 0, 2
CHAT_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{{ message.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def shaped_model(shape: str, mean_tokens: int, folder: Path) -> Path:
    """Return a Hugging Face folder below `folder`, which the first process that asks for it makes."""
    model_folder = folder / "models" / f"shaped_{shape}_{mean_tokens}"
    with only_process(model_folder):
        if not (model_folder / "tokenizer.json").exists():  # which is written last
            vocabulary_size = _write_weights(shape, mean_tokens, model_folder)
            _write_tokenizer(vocabulary_size, model_folder)
    return model_folder


@torch.no_grad()
def _write_weights(shape: str, mean_tokens: int, folder: Path) -> int:
    """Channel 0 is a constant that no layer reads or writes, and only the end token's logit depends on it."""
    from transformers import AutoConfig, AutoModelForCausalLM, GenerationConfig

    tokens = {"bos_token_id": None, "eos_token_id": END, "pad_token_id": PAD}
    config = AutoConfig.for_model("qwen2", **_QWEN | SHAPES[shape] | tokens, tie_word_embeddings=True)
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() and shape != "toy" else "cpu"):
        model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).eval()
        for name, weight in model.named_parameters():
            if name.endswith(("o_proj.weight", "down_proj.weight", "layernorm.weight")):
                weight[0] = 0
        embedding = model.get_input_embeddings().weight.normal_(0, 0.02)
        embedding[:, 0] = 1
        embedding[END, 1:] = 0
        text = torch.randint(len(SPECIAL_TOKENS), config.vocab_size, (4, 512))
        hidden = model.model(text).last_hidden_state[:, 100:].flatten(0, 1).float()
        embedding[END, 0] = _end_weight(hidden, embedding.float(), 1 / mean_tokens)
    model.generation_config = GenerationConfig(eos_token_id=END, pad_token_id=PAD)
    model.save_pretrained(folder)
    del model, embedding, hidden
    torch.cuda.empty_cache()
    return config.vocab_size


def _end_weight(hidden: torch.Tensor, embedding: torch.Tensor, chance: float) -> float:
    """Return the end token's weight of channel 0 with which it has this mean probability, by bisection."""
    logits = hidden @ embedding.T
    logits[:, END] = -torch.inf
    of_others = logits.logsumexp(-1)
    low, high = 0.0, 4096.0
    for _ in range(40):
        weight = (low + high) / 2
        if torch.sigmoid(hidden[:, 0] * weight - of_others).mean() < chance:
            low = weight
        else:
            high = weight
    return weight


def _write_tokenizer(vocabulary_size: int, folder: Path) -> None:
    """Text takes a token for each byte. The other ids decode to made-up words."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    tokens = [*SPECIAL_TOKENS, *sorted(pre_tokenizers.ByteLevel.alphabet())]
    tokens += [f"Ġw{number:x}" for number in range(len(tokens), vocabulary_size)]
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(tokens)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(SPECIAL_TOKENS)
    special = {"pad_token": SPECIAL_TOKENS[PAD], "eos_token": SPECIAL_TOKENS[END]}
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, chat_template=CHAT_TEMPLATE, **special).save_pretrained(folder)
