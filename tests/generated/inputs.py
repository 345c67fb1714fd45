"""The files and the judge that generated configs name, made in a case's folder."""

import contextlib
import csv
import json
import shutil
import threading
import zlib
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import yaml
from model_families import FAMILIES, WITH_IMAGES
from mtp_heads import WITH_HEAD, add_head
from oracle.prompts import Prompts
from tiny_drafters import write_untrained
from tiny_models import VOCABULARY, make_model
from transformers import AutoTokenizer
from vision_models import make_vision_model, with_pictures

from generated import user_code
from generated.factors import BASE
from megarl.config.shipped import BUILT_IN_MODEL
from megarl.data.generators import arithmetic

ENDS = [1, 28, 29, 30, 31]  # several, so that a random model ends most responses, at any length
CHAT = (
    "{% for m in messages %}{{ {'system': 'x', 'user': ';', 'assistant': '~'}[m.role] }}{{ m.content }}<eos>"
    "{% endfor %}{% if add_generation_prompt %}~{% if think %}x{% endif %}{% endif %}"
)
AS_ON_CPUS = {"model.precision": "fp32", "rollout.engines": 1}  # so that a case means the same on emulated GPUs
SHORT = 28  # positions: enough for a prompt and 8 tokens
YARN = {"rope_type": "yarn", "rope_theta": 10000.0, "factor": 4.0, "original_max_position_embeddings": SHORT}
OWN_ROPE = ("gemma", "glm", "olmo3", "phi3")
QWEN4_ROPE = {"rope_type": "default", "rope_theta": 100.0, "partial_rotary_factor": 0.25}
QWEN4_ROPE |= {"mrope_interleaved": True, "mrope_section": [11, 11, 10]}
TRAITS = {
    "deep": {"num_hidden_layers": 6},
    "wide": {"intermediate_size": 128},
    "wide_experts": {"moe_intermediate_size": 128},
    # Dense layers whose inputs fill FP8's blocks of 128, in Qwen3.5's MoE and in Nemotron's, whose experts are padded.
    "whole_blocks": {"linear_value_head_dim": 64, "shared_expert_intermediate_size": 128},
    "wide_shared": {"moe_shared_expert_intermediate_size": 128},
    "one_head": {"num_key_value_heads": 1},  # which two workers of an engine share
    "wide_heads": {"head_dim": 64},  # as cuDNN's attention with sinks needs them
    "published_heads": {"qk_nope_head_dim": 128, "v_head_dim": 128},  # of MLA, as FlashAttention needs them
    # Triton's interpreter takes milliseconds for each token and head.
    "few_states": {"linear_num_key_heads": 1, "linear_num_value_heads": 2, "linear_value_head_dim": 32},
    "two_states": {"linear_num_key_heads": 2, "linear_num_value_heads": 2, "linear_value_head_dim": 32},  # for TP=2
    # Qwen4 as vLLM's fused kernels and its NVFP4 cache need it, with one layer of each kind.
    "published_indexer": {"num_hidden_layers": 2, "ple_layer_ids": [1], "hc_count": 4, "num_attention_heads": 2}
    | {"head_dim": 256, "indexer_head_dim": 128, "rope_parameters": QWEN4_ROPE},
    "fewer_rows": {"vocab_size": 32},  # those of the tokenizer
    "more_rows": {"vocab_size": 64},
    "short": {"max_position_embeddings": SHORT},
    "yarn": {"max_position_embeddings": SHORT, "rope_parameters": YARN},  # as model cards describe it
}


def problems(first, count, digits=2):
    rows = []
    for i in range(first, first + count):
        question, answer = f"{str(i + 10).ljust(digits, '0')}+{i % 7}=", str(i + 10 + i % 7)
        rows.append({"question": question, "answer": answer, "problem": question, "solution": f"1;2#{answer}"})
        rows[-1] |= {"checks": "assert True", "extra": {"level": i % 3}}
    return rows


FILES = {  # 12 are three steps; 14 leave two over
    "train": problems(0, 12),
    "second": problems(20, 16),
    "test": problems(40, 3),
    "long": problems(50, 5) + problems(55, 3, digits=30) + problems(60, 9),
    "too_long": problems(70, 2, digits=30),
    "empty": [],
}


def sizes(config):
    """source -> how many of its prompts fit, and how many a step takes. Call it in the case's folder."""
    counts, shares = {}, {}
    for name, task in config.trained_tasks.items():
        own, prompts = task.data.train_shares, Prompts(task.data, Path(config.model.path))
        for source, share in own.items():
            files = [
                FILES.get(Path(file).stem, FILES["train"])[: task.data.train_limit] for file in source.split(" + ")
            ]
            if task.data.images:
                files = [with_pictures(rows, Path("data").absolute()) for rows in files]
            known_as = (name if len(own) == 1 else f"{name}/{source}") if name else source
            counts[known_as] = sum(len(prompts.encoded(row)) <= task.data.max_prompt_tokens for row in sum(files, []))
            shares[known_as] = share / sum(own.values()) * (config.tasks[name].weight if name else 1)
    step = config.schedule.prompts_per_step
    return {source: (counts[source], round(step * share / sum(shares.values()), 9)) for source, share in shares.items()}


def base_config(cache):
    nested, file = {}, cache / "base.yaml"
    for key, value in (AS_ON_CPUS | BASE).items():
        name, _, inner = key.partition(".")
        nested[name] = nested.get(name, {}) | {inner: value} if inner else value
    if not file.exists():
        (made := cache / str(threading.get_native_id())).write_text(yaml.safe_dump(nested))
        made.rename(file)
    return file


def write_inputs(folder, settings, cache):
    """Write base.yaml, user_code.py, data/ and models/. `cache` is a folder that keeps models between cases."""
    folder.mkdir(parents=True)
    shutil.copy(base_config(cache), folder)
    shutil.copy(user_code.__file__, folder)
    policy = settings["+policy"]
    write_data(folder / "data", "images" in policy)
    shutil.copytree(model(cache, policy, seed=0), folder / "models/policy")
    if drafter := settings.get("rollout.drafter"):
        write_untrained(Path(drafter).name, folder / "models/policy", folder / drafter)
    if settings.keys() & {"model.reference", "teacher.url"}:
        traits = settings["+teacher"]
        family = [name for name in (*traits, *policy, "qwen2") if name in FAMILIES][0]
        shutil.copytree(model(cache, (family, *traits), seed=1), folder / "models/teacher")


def write_data(folder, images=False):
    import pyarrow
    import pyarrow.parquet

    folder.mkdir(parents=True)
    files = {name: with_pictures(rows, folder.absolute()) if images else rows for name, rows in FILES.items()}
    for split, name in {"train": "second", "test": "train", "validation": "test"}.items():
        (folder / "splits" / split).mkdir(parents=True)
        (folder / "splits" / split / "rows.json").write_text(json.dumps(files[name]))
    flawed = [row | {"menu": [row["answer"], "0"]} for row in files["train"]]  # its vocabulary has no letters for them
    for name, rows in (files | {"flawed": flawed}).items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(files["train"]), folder / "train.parquet")
    with (folder / "train.csv").open("w", newline="") as file:
        writer = csv.DictWriter(
            file, ["question", "problem", "solution", "checks", *["images"] * images], extrasaction="ignore"
        )
        writer.writeheader()
        writer.writerows(row | {"images": json.dumps(row.get("images"))} for row in files["train"])


def model(cache, traits, seed):
    """The folder of a model of the family traits[0], changed by the other traits."""
    family, changes = traits[0], {key: value for trait in traits for key, value in TRAITS.get(trait, {}).items()}
    if family == "built-in" and (changes or "images" in traits):
        family = "qwen2"
    if family in FAMILIES and (FAMILIES[family].hybrid or family.startswith(OWN_ROPE)) and "yarn" in traits:
        del changes["rope_parameters"], changes["max_position_embeddings"]  # they take no YaRN, or have their own
    elif "yarn" in traits:
        changes["rope_parameters"] = FAMILIES[family].keys.get("rope_parameters", {}) | YARN
    if "all_experts" in traits and family in FAMILIES and FAMILIES[family].experts:
        keys = FAMILIES[FAMILIES[family].wraps or family].keys
        count = next(keys[name] for name in ("num_experts", "n_routed_experts", "num_local_experts") if name in keys)
        per_token = "top_k_experts" if "top_k_experts" in keys else "num_experts_per_tok"
        changes |= {per_token: count} | ({"topk_group": keys["n_group"]} if "n_group" in keys else {})
    if family.startswith("nemotron") and changes.pop("num_hidden_layers", None):
        changes["hybrid_override_pattern"] = FAMILIES[family].keys["hybrid_override_pattern"] + "M*"
    if family.startswith("gemma4") and (layers := changes.get("num_hidden_layers")):
        changes["layer_types"] = ["sliding_attention", "full_attention"] * (layers // 2)
    if family == "granitemoehybrid" and (layers := changes.get("num_hidden_layers")):
        changes["layer_types"] = ["attention"] * layers
    if family == "granitemoehybrid" and "intermediate_size" in changes:
        changes["shared_intermediate_size"] = changes["intermediate_size"]
    if family in FAMILIES and FAMILIES[family].passes_on and "vocab_size" in changes:
        changes["vocab_size_per_layer_input"] = changes["vocab_size"]
    if has_images := "images" in traits and (family in WITH_IMAGES or family in WITH_IMAGES.values()):
        family = WITH_IMAGES.get(family, family)
        changes["vocab_size"] = {32: 42}.get(size := changes.get("vocab_size", VOCABULARY), size)  # with image tokens
    has_head = "mtp" in traits and (FAMILIES[family].wraps or family if family in FAMILIES else "") in WITH_HEAD
    folder = cache / f"{family}-{seed}-{zlib.crc32(repr(changes).encode()):x}{'-mtp' * has_head}"
    if not folder.exists():
        made = Path(f"{folder}.{threading.get_native_id()}")
        if family == "built-in":
            shutil.copytree(BUILT_IN_MODEL, made)
        else:
            if has_images:
                make_vision_model(made, family, seed, splits=False, **changes)
            else:
                make_model(made, family, seed=seed, **changes)
            tokenizer = AutoTokenizer.from_pretrained(made) if has_images else arithmetic.tokenizer()
            tokenizer.add_tokens([arithmetic.VOCABULARY[end] for end in ENDS], special_tokens=True)
            tokenizer.save_pretrained(made)
            (made / "generation_config.json").write_text(json.dumps({"eos_token_id": ENDS}))
        if has_head:
            add_head(made)
        if not has_images:
            (made / "chat_template.jinja").write_text(CHAT)
        with contextlib.suppress(OSError):  # another worker was first
            made.rename(folder)
    return folder


class Judge(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        score = user_code.hashed(str(request["messages"][-1]["content"]), 11)
        message = {"role": "assistant", "content": f"Score: {score}"}
        reply = {"data": [{"probs": [score / 10]}], "choices": [{"message": message, "finish_reason": "stop"}]}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def judge():
    """Serve a judge on loopback; provide its URL."""
    server = type("Server", (ThreadingHTTPServer,), {"request_queue_size": 256})(("127.0.0.1", 0), Judge)
    threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    with server:
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()
