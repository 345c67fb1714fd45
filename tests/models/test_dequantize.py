"""`megarl convert dequantize` against float64 references and other libraries' dequantizers."""

import json
import shlex
import shutil
import weakref

import pytest
import torch
from safetensors.torch import load_file, save_file

from megarl.models.family import architecture, read_hf_config
from megarl.models.storage import dequantize as module
from megarl.models.storage.dequantize import dequantize, from_fp8, from_mxfp4
from megarl.models.storage.hugging_face import HuggingFaceFiles
from megarl.models.storage.weight_files import INDEX, SINGLE
from megarl.runtime.files import NotWritten
from megarl.types import UserError

E4M3 = torch.float8_e4m3fn
BLOCKS = {"quant_method": "fp8", "activation_scheme": "dynamic", "fmt": "e4m3", "weight_block_size": [48, 40]}
WEIGHT = "model.layers.1.mlp.up_proj.weight"


def compressed(strategy, **weights):
    weights = {"num_bits": 8, "type": "float", "symmetric": True, "strategy": strategy} | weights
    return {"quant_method": "compressed-tensors", "config_groups": {"group_0": {"weights": weights}}}


# name -> (quantization_config, a block, the scales' suffix, their shape from that of the grid)
FORMATS = {
    "blocks": (BLOCKS, (48, 40), "_scale_inv", lambda scale: scale),
    "blocks with bf16 scales": (BLOCKS, (48, 40), "_scale_inv", lambda scale: scale.bfloat16()),
    "tensors": ({"quant_method": "fp8"}, (999, 999), "_scale", lambda scale: scale.reshape(())),
    "compressed tensors": (compressed("tensor"), (999, 999), "_scale", lambda scale: scale.reshape(1)),
    "compressed channels": (compressed("channel"), (1, 999), "_scale", lambda scale: scale.bfloat16()),
    "compressed blocks": (compressed("block", block_structure=[48, 40]), (48, 40), "_scale", lambda scale: scale),
}


def random_fp8(shape, block):
    """Every finite code may occur; the scales of blocks differ by orders of magnitude."""
    codes = torch.randint(256, shape, dtype=torch.uint8)
    codes[codes % 128 == 127] = 0  # NaN
    grid = [*shape[:-2], *(-(-size // length) for size, length in zip(shape[-2:], block, strict=True))]
    return codes.view(E4M3), torch.randn(grid).mul(2).exp() * 1e-4


def exact_fp8(weight, scale, block):
    """Decodes the bits itself, and goes through the blocks one by one."""
    bits = weight.view(torch.uint8).long()
    exponent, mantissa = (bits >> 3 & 15).double(), (bits & 7).double() / 8
    exact = torch.where(exponent > 0, (1 + mantissa) * 2 ** (exponent - 7), mantissa * 2**-6) * (1 - 2 * (bits >> 7))
    for i, row in enumerate(exact.split(block[0])):
        for j, part in enumerate(row.split(block[1], dim=1)):
            part *= scale.double().reshape(-(-len(weight) // block[0]), -1)[i, j]
    return exact


def exact_mxfp4(packed, scale):
    codes = torch.stack([packed & 15, packed >> 4], -1).flatten(-2).long()
    exponent, mantissa = (codes >> 1 & 3).double(), (codes & 1).double() / 2
    values = torch.where(exponent > 0, (1 + mantissa) * 2 ** (exponent - 1), mantissa) * (1 - 2 * (codes >> 3))
    return (values * 2 ** (scale.double() - 127)[..., None]).flatten(-2).mT


def assert_rounded(found, exact):
    """Within half a unit in bf16's last place, and float32's rounding of the product."""
    assert found.dtype == torch.bfloat16 and found.shape == exact.shape
    half_unit = 2 ** (exact.abs().log2().floor() - 8)
    assert ((found.double() - exact).abs() <= half_unit * (1 + 2**-15)).all()


def write(folder, source, settings, tensors):
    """All scales lie in another file than their weights."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns(SINGLE))
    places = {name: f"{'scales' if 'scale' in name else 'weights'}.safetensors" for name in tensors}
    for file in set(places.values()):
        save_file({name: tensor for name, tensor in tensors.items() if places[name] == file}, folder / file)
    (folder / INDEX).write_text(json.dumps({"metadata": {}, "weight_map": places}))
    keys = json.loads((source / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(keys | {"quantization_config": settings}))
    return folder


def in_fp8(source, format="blocks"):
    """Return the tensors to store, and the exact values of the quantized ones."""
    _, block, suffix, stored = FORMATS[format]
    torch.manual_seed(0)
    tensors, exact = load_file(source / SINGLE), {}
    for name in [name for name in tensors if name.endswith("_proj.weight")]:
        tensors[name], scale = random_fp8(tensors[name].shape, block)
        tensors |= {name + suffix: stored(scale), name.replace(".weight", ".input_scale"): torch.ones(())}
        exact[name] = exact_fp8(tensors[name], stored(scale), block)
    return tensors, exact


def in_mxfp4(source):
    torch.manual_seed(0)
    tensors, exact = load_file(source / SINGLE), {}
    for name in [name for name in tensors if name.endswith(("gate_up_proj", "down_proj"))]:
        experts, inputs, outputs = tensors.pop(name).shape
        packed = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        scale = torch.randint(115, 125, packed.shape[:-1], dtype=torch.uint8)
        tensors |= {f"{name}_blocks": packed, f"{name}_scales": scale}
        exact[name] = exact_mxfp4(packed, scale)
    return tensors, exact


def contents(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def assert_same_model_but_for(exact, source, out):
    found, original = load_file(out / SINGLE), load_file(source / SINGLE)
    assert found.keys() == original.keys() and exact
    assert all(torch.equal(found[name], original[name]) for name in found.keys() - exact.keys())
    before, after = (json.loads((folder / "config.json").read_text()) for folder in (source, out))
    assert after == before | {"dtype": "bfloat16"}
    assert contents(out).keys() == contents(source).keys()
    HuggingFaceFiles(out).check_names(architecture(read_hf_config(out)), out)
    return found


@pytest.mark.parametrize("format", FORMATS)
def test_fp8_becomes_the_nearest_bf16_where_blocks_divide_no_side(format, glm4_moe, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "ROWS", 50)
    tensors, exact = in_fp8(glm4_moe, format)
    said = dequantize(write(tmp_path / "fp8", glm4_moe, FORMATS[format][0], tensors), tmp_path / "out")
    assert f"{len(exact)} tensors from FP8 to bf16" in said
    found = assert_same_model_but_for(exact, glm4_moe, tmp_path / "out")
    for name in exact:
        assert_rounded(found[name], exact[name])


def test_mxfp4_becomes_exactly_its_values(gpt_oss, tmp_path):
    tensors, exact = in_mxfp4(gpt_oss)
    dequantize(write(tmp_path / "fp4", gpt_oss, {"quant_method": "mxfp4"}, tensors), tmp_path / "out")
    found = assert_same_model_but_for(exact, gpt_oss, tmp_path / "out")
    assert all(found[name].dtype == torch.bfloat16 and torch.equal(found[name].double(), exact[name]) for name in exact)


@pytest.mark.parametrize("shape", [(256, 384), (3, 128, 256), (576, 200)])
@pytest.mark.parametrize("scales", [torch.float32, torch.bfloat16, torch.float8_e8m0fnu])
def test_fp8_has_the_bits_of_transformers(shape, scales):
    """transformers takes only whole blocks, so it gets padded weights. DeepSeek-V3's kv_a_proj has 576 rows."""
    from transformers.integrations.finegrained_fp8 import Fp8Dequantize

    weight, scale = random_fp8(shape, (128, 128))
    padded = torch.nn.functional.pad(weight.view(torch.uint8), (0, -shape[-1] % 128, 0, -shape[-2] % 128)).view(E4M3)
    expected = Fp8Dequantize(None)._dequantize_one(padded, scale.to(scales), torch.bfloat16)
    assert torch.equal(from_fp8(weight, scale.to(scales), (128, 128)), expected[..., : shape[-2], : shape[-1]])


@pytest.mark.parametrize(("strategy", "block"), [("tensor", (0, 0)), ("channel", (1, 0)), ("block", (48, 40))])
def test_fp8_has_the_bits_of_compressed_tensors(strategy, block):
    from compressed_tensors.quantization import QuantizationArgs
    from compressed_tensors.quantization.lifecycle.forward import dequantize as theirs

    weight, scale = random_fp8((100, 90), [length or 999 for length in block])
    structure = list(block) if strategy == "block" else None
    arguments = QuantizationArgs(num_bits=8, type="float", strategy=strategy, block_structure=structure)
    assert torch.equal(from_fp8(weight, scale, block), theirs(weight, scale, args=arguments).bfloat16())


def test_mxfp4_has_the_bits_of_transformers():
    from transformers.integrations.mxfp4 import convert_moe_packed_tensors

    packed = torch.arange(3 * 5 * 7 * 16).reshape(3, 5, 7, 16).to(torch.uint8)
    scale = torch.linspace(3, 252, 3 * 5 * 7).reshape(3, 5, 7).to(torch.uint8)
    found, expected = from_mxfp4(packed, scale), convert_moe_packed_tensors(packed, scale)
    assert torch.equal(found.view(torch.int16), expected.view(torch.int16))


def test_memory_holds_one_file_and_one_tensor(qwen3_moe, tmp_path, monkeypatch):
    alive, held = [], []

    def watched(*arguments, **others):
        alive.append(weakref.ref(result := from_fp8(*arguments, **others)))
        held.append(sum(ref().nbytes for ref in alive if ref() is not None))
        return result

    monkeypatch.setattr(module, "from_fp8", watched)
    monkeypatch.setattr("megarl.models.storage.hugging_face.SHARD_BYTES", 100_000)
    tensors, exact = in_fp8(qwen3_moe)
    dequantize(write(tmp_path / "fp8", qwen3_moe, BLOCKS, tensors), tmp_path / "out")
    assert max(held) <= 100_000 + 2 * 128 * 128 < sum(2 * tensor.numel() for tensor in exact.values()) / 8
    found = HuggingFaceFiles(tmp_path / "out")
    for name in exact:
        assert_rounded(found[name], exact[name])


def test_training_on_a_quantized_folder_names_a_command_that_works(qwen2, tmp_path, monkeypatch, capsys):
    from megarl.cli import main

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)  # else another process converts
    source = write(tmp_path / "my fp8", qwen2, BLOCKS, in_fp8(qwen2)[0])
    before = contents(source)
    with pytest.raises(UserError, match=r"my fp8 is quantized \(FP8\); run `megarl convert dequantize ") as raised:
        read_hf_config(source)
    arguments = shlex.split(str(raised.value).split("`")[1])[1:]
    main(arguments)
    assert read_hf_config(out := tmp_path / "models/my fp8-bf16").model_type == "qwen2"
    written = contents(out)
    for taken in (out, source):
        with pytest.raises(SystemExit, match="2"):
            main([*arguments[:3], str(taken)])
        assert "exists and is not an empty folder" in capsys.readouterr().err
    assert contents(source) == before and contents(out) == written


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"quant_method": "awq", "bits": 4}, "awq"),
        ({"quant_method": "mxfp4"}, "mxfp4 in a qwen2 model"),
        (compressed("group", type="int", num_bits=4), "compressed-tensors int4 per group"),
        (compressed("channel", type="int"), "compressed-tensors int8 per channel"),
        (compressed("tensor_group", num_bits=4), "compressed-tensors float4 per tensor_group"),
        (compressed("channel", symmetric=False), "compressed-tensors float8 with zero points"),
        (compressed("channel") | {"transform_config": {"config_groups": {}}}, "compressed-tensors' transforms"),
        (compressed("channel") | {"sparsity_config": {"format": "sparse-24-bitmask"}}, "compressed-tensors' sparse"),
        ({"quant_method": "fp8", "weight_block_size": [128, 0]}, 'quantization_config={"quant_method": "fp8", "w'),
        ("fp8", 'quantization_config="fp8"'),
    ],
)
def test_other_formats_are_refused_by_name(settings, named, qwen2, tmp_path):
    source = write(tmp_path / "source", qwen2, settings, load_file(qwen2 / SINGLE))
    for use in (read_hf_config, lambda folder: dequantize(folder, tmp_path / "out")):
        with pytest.raises(UserError, match=f"source is quantized with {named}.*, which is not supported"):
            use(source)


SCALE = f"{WEIGHT}_scale_inv"
DAMAGE = {
    f"{WEIGHT} is FP8, and needs one of": lambda t: t.pop(SCALE),
    rf"{SCALE} has shape \[4, 2\], which doesn't fit": lambda t: t.update({SCALE: t[SCALE].t().contiguous()}),
    f"{SCALE} is stored as U8": lambda t: t.update({SCALE: t[SCALE].byte()}),
    f"don't fit its quantization_config: {SCALE}": lambda t: t.update({WEIGHT: t[WEIGHT].bfloat16()}),
    f"don't fit its quantization_config: {WEIGHT}, ": lambda t: t.update({WEIGHT: t[WEIGHT].view(torch.int8)}),
    f"quantization_config: {WEIGHT}_zero_point": lambda t: t.update({f"{WEIGHT}_zero_point": torch.ones(1)}),
    f"{WEIGHT} dequantizes to NaN or Inf": lambda t: t[WEIGHT].view(torch.uint8)[95, 3].fill_(127),
}


@pytest.mark.parametrize("message", DAMAGE)
def test_a_damaged_checkpoint_is_refused_and_leaves_nothing(message, qwen2, tmp_path):
    tensors, _ = in_fp8(qwen2)
    DAMAGE[message](tensors)
    with pytest.raises(UserError, match=message):
        dequantize(write(tmp_path / "source", qwen2, BLOCKS, tensors), tmp_path / "new/out")
    assert [path.name for path in tmp_path.iterdir()] == ["source"]


def test_nothing_is_written_for_a_plain_model_or_onto_a_full_disk(qwen2, tmp_path, monkeypatch):
    with pytest.raises(UserError, match="qwen2 is not quantized"):
        dequantize(qwen2, tmp_path / "out")
    with pytest.raises(UserError, match="holds no FP8 tensor; remove quantization_config"):
        dequantize(write(tmp_path / "plain", qwen2, BLOCKS, load_file(qwen2 / SINGLE)), tmp_path / "out")
    monkeypatch.setattr(shutil, "disk_usage", lambda _, real=shutil.disk_usage: real(tmp_path)._replace(free=1000))
    with pytest.raises(NotWritten, match="and its disk has 0 left"):
        dequantize(write(tmp_path / "fp8", qwen2, BLOCKS, in_fp8(qwen2)[0]), tmp_path / "out")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["fp8", "plain"]


def test_scales_without_a_quantization_config_are_never_ignored(qwen2, tmp_path):
    source = write(tmp_path / "source", qwen2, None, in_fp8(qwen2)[0])
    with pytest.raises(UserError, match="is stored as F8_E4M3, .* run `megarl convert dequantize"):
        HuggingFaceFiles(source).check_names(architecture(read_hf_config(source)), source)
    with pytest.raises(UserError, match="has quantized tensors .*_scale_inv.*, but no quantization_config; restore"):
        dequantize(source, tmp_path / "out")


@pytest.mark.parametrize("keys", [{"model_type": "mixtral"}, {"use_sliding_window": True}, {"novelty": 1}])
def test_nobody_is_told_to_dequantize_a_model_that_would_be_refused_afterwards(keys, qwen2, tmp_path):
    keys |= {"quantization_config": BLOCKS}
    (tmp_path / "config.json").write_text(json.dumps(json.loads((qwen2 / "config.json").read_text()) | keys))
    with pytest.raises(UserError, match=f"config.json: .*{next(iter(keys))}"):
        read_hf_config(tmp_path)
