"""What every case of the lane checks, on each of its ranks of the emulated GPU."""

import json
import re
import signal
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path

import torch
from dealing import learn, score
from emulated_gpu import nccl, triton_kernels
from emulated_gpu.device import state
from emulated_gpu.replay import first_fault
from emulated_gpu.te import attention
from float32_checks import check_float32
from fp8_reference import EXPERT, median_error
from lane_cases import AS_TRANSFORMERS, BF16, OF_TRANSFORMERS, Case
from lane_gradients import make_learner, measure, the_batch

from megarl.batches import recurrent_paths
from megarl.config.attention import OWN_BACKENDS
from megarl.learner import passes
from megarl.learner.checkpoints.checkpoint import CheckpointStore
from megarl.learner.mesh import Mesh
from megarl.learner.modules import packed
from megarl.learner.scatter import scatter

HANG_SECONDS = 900
# A router's gradient is nearly of rank one, so its rounding error lies along it and counts as that of a vector.
# In transformers' bf16 too: 0.017 of an error of 0.023, in Moonlight's first router.
ROUTER = re.compile(r"\.(gate|router)\.weight$")


def check_case(text, folder, scratch):
    """Raise AssertionError, whose message begins with the name of the check. Writes the errors to scratch/errors."""
    signal.alarm(HANG_SECONDS)
    case = Case(text)
    config = case.config(folder)
    mesh = Mesh(config.learner)
    learner = with_expected_sharing(case, config, mesh)
    for name, module in learner.policy.module.named_modules():
        if name.endswith(".unfused_attention"):
            module.register_forward_pre_hook(refuse_unfused_attention)
    reference = torch.load(Path(folder, f"{case.reference.text}.pt"))
    with no_syncs_between_micro_batches(), triton_kernels.interpreted() if "triton" in case.words else nullcontext():
        with unrounded_fp8(learner):
            found = measure(learner, reference)
        rounded = measure(learner, reference) if case.fp8 else None
    if mesh.rank == 0:
        tolerance = BF16
        if "bf16" in case.roundings:
            kind = AS_TRANSFORMERS[case.model]
            theirs = json.loads(Path(folder, f"{case.model_and_batch.text} bf16.json").read_text())[kind]
            tolerance = BF16._replace(**{kind: OF_TRANSFORMERS * theirs})
        errors = check_against(reference, found, tolerance)
        if "bf16" in case.roundings:
            errors[f"{kind} in bf16"] = theirs, "of transformers"
        if rounded:
            allowed = json.loads(Path(folder, f"{case.model_and_batch.text} {case.fp8}.json").read_text())
            errors |= check_rounding(reference, rounded, allowed)
        if not config.learner.lora:
            check_norm(rounded or found)
        Path(scratch, "errors").write_text(json.dumps(errors))
    check_fast_paths(case, learner)
    check_step(learner)
    check_rest(learner)
    check_resume(learner, Path(scratch))
    check_float32(case, learner)
    if traces := mesh.collect(list(nccl.trace)):
        assert not (fault := first_fault(traces)), f"collectives: {fault}"


def with_expected_sharing(case, config, mesh):
    """Return the learner, whose start-up check turns sharing off if and only if the case has a faulty kernel."""
    scores, is_supported, expected = attention.Problem.scores, attention._is_supported, None
    if "calls" in case.words:
        packed.KEYS_PER_TOKEN = 1
        recurrent_paths.HANDOVER_TOKENS = 6
    if "wrong_mask" in case.words:
        expected = f"tree attention fails its check on rank {mesh.world_size - 1} .*: its output differs"
        if mesh.rank == mesh.world_size - 1:
            attention.Problem.scores = lambda of, *given: scores(
                replace(of, mask=of.mask.replace("BOTTOM", "")), *given
            )
    if "no_kernel" in case.words:
        expected = "no fused kernel"
        attention._is_supported = lambda *given: is_supported(*given) and "BOTTOM_RIGHT" not in given[2]
    learner = make_learner(config, mesh)
    del state.kernels["attention"], state.kernels["flash attention"]
    reason = learner.no_sharing_reason or ""
    assert re.search(expected, reason) if expected else "tree attention" not in reason, f"sharing: {reason}"
    assert len(learner.kernels.replacements) == bool(expected), f"kernels: {learner.kernels.replacements}"
    if "branches" in case.words:
        shares = scatter(learner, the_batch(learner)).plan.share_prompts
        assert shares == bool(config.learner.share_prompts and not expected), "sharing: not as by default"
    return learner


def refuse_unfused_attention(*_):
    raise AssertionError("fast paths: Transformer Engine fell back to attention that keeps whole matrices")


@contextmanager
def no_syncs_between_micro_batches():
    """The host never waits for the device in megarl's code between micro-batches."""
    schedule, syncs = passes.get_forward_backward_func, []

    def watched(**arguments):
        before = state.syncs.copy()
        schedule()(**arguments)
        syncs.extend(site for site in state.syncs - before if site.startswith("megarl") and "synchronize" not in site)

    passes.get_forward_backward_func = lambda: watched
    yield
    passes.get_forward_backward_func = schedule
    assert not syncs, f"host syncs: {sorted(set(syncs))}"


@contextmanager
def unrounded_fp8(learner):
    state.rounds_fp8 = False
    yield
    state.rounds_fp8 = True
    for trainable in learner.trainables.values():
        for module in trainable.module.modules():
            getattr(module, "_fp8_workspaces", {}).clear()


def check_rounding(reference, found, of_transformers):
    """FP8 costs what it costs transformers: not much more, and not much less. Returns the ratios."""
    expected = {name: gradient for name, gradient in reference["gradients"].items() if name.startswith("policy")}
    errors = {"logprobs": relative(found["logprobs"], reference["logprobs"])}
    errors["median"] = median_error(found["gradients"], expected)
    ratios = {f"FP8 {kind}": (error / of_transformers[kind], "of transformers'") for kind, error in errors.items()}
    for kind, (ratio, _) in ratios.items():
        assert 1 / OF_TRANSFORMERS**2 < ratio < OF_TRANSFORMERS, (
            f"rounding: the {kind} error is {ratio:.2f} times theirs"
        )
    return ratios


def relative(value, expected):
    return float((value - expected).norm() / expected.norm())


def check_against(reference, found, tolerance):
    """Log-probs, and the gradient of each parameter, are those of the CPU in float32. Returns the largest errors."""
    errors = {}

    def check(what, kind, name, error):
        assert error < getattr(tolerance, kind), f"{what}: {name} has a {kind} error of {error:.3g}"
        errors[kind] = max(errors.get(kind, (0, "")), (error, name))

    check("log-probs", "logprobs", "the policy", relative(found["logprobs"], reference["logprobs"]))
    if "values" in reference:
        check("values", "matrix", "the critic", relative(found["values"], reference["values"]))
    check("norm", "scale", "the policy's norm", abs(found["norm"] / reference["norm"] - 1))
    assert found["gradients"].keys() == reference["gradients"].keys(), "gradients: other parameters"
    for name, expected in reference["gradients"].items():
        gradient = found["gradients"][name]
        if not expected.any():  # frozen, or an expert without tokens
            assert not gradient.any(), f"gradients: {name} should have none"
            continue
        # An expert with few tokens has a small gradient, in which errors don't average out: its layer's others count.
        peers = [
            of.norm() for other, of in reference["gradients"].items() if EXPERT.sub("", other) == EXPERT.sub("", name)
        ]
        norm, error = max(expected.norm(), sum(peers) / len(peers)), gradient - expected
        is_vector = expected.numel() <= 512 or ROUTER.search(name)
        check("gradients", "vector" if is_vector else "matrix", name, float(error.norm() / norm))
        if not is_vector:
            check("gradients", "scale", name, abs(float((error * expected).sum() / expected.norm() / norm)))
    return errors


def check_norm(found):
    """The optimizer's norm counts every element of the gradient once, however it is sharded or replicated."""
    whole = torch.cat(
        [gradient.flatten() for name, gradient in found["gradients"].items() if name.startswith("policy")]
    )
    assert abs(found["norm"] / float(whole.double().norm()) - 1) < 1e-4, "norm: not that of the whole gradient"


def check_fast_paths(case, learner):
    """The fused kernels run by default, and only then; the same weights give the same log-probs twice."""
    config, fused = learner.policy.module.config, "unfused" not in case.words
    has_experts = any(hasattr(layer.mlp, "router") for layer in learner.policy.module.layers)
    assert bool(state.kernels["permute"]) == (has_experts and fused), "fast paths: permute fusion"
    assert bool(state.kernels["quantize"]) == bool(config.fp8), "fast paths: FP8"
    is_ring_with_windows = config.context_parallel_size > 1 and config.window_size
    backend = learner.config.learner.attention_backend
    is_fused = learner.arch.fits_transformer_engine and not is_ring_with_windows and backend not in OWN_BACKENDS
    assert config.with_transformer_engine == is_fused
    has_heads = learner.mesh.cp_rank < config.num_attention_heads // learner.mesh.tp_size
    is_varlen = not is_fused and backend != "masked" and not learner.arch.sinks and has_heads
    assert bool(state.kernels["flash attention"]) == is_varlen, "fast paths: torch's FlashAttention"
    assert config.gradient_accumulation_fusion == fused, "fast paths: fusions"
    assert config.bias_activation_fusion == (fused and config.gated_linear_unit), "fast paths: fusions"
    if config.with_transformer_engine:
        attention_kernel = "attend" if learner.arch.key_budget else "attention"  # Qwen4 has megarl's sparse kernel
        assert state.kernels[attention_kernel] and state.kernels["gemm"], "fast paths: Transformer Engine's layers"
        grouped = any(
            name.endswith("experts.linear_fc1.weight0") for name, _ in learner.policy.module.named_parameters()
        )
        assert grouped == (has_experts and fused), "fast paths: grouped GEMM"


def check_step(learner):
    """The first step is that of AdamW in float64 on the clipped gradient, on every rank; it takes one norm."""
    for trainable in learner.trainables.values():
        optim = trainable.optim
        params = {name: p for name, p in trainable.module.named_parameters() if p.requires_grad}
        before = {name: (p.detach().cpu().double(), p.main_grad.cpu().double()) for name, p in params.items()}
        norms = state.kernels["l2norm"]
        norm = trainable.step(optim.lr)
        assert state.kernels["l2norm"] - norms <= 1, "step: more than one gradient norm"
        assert norm > optim.grad_clip, "step: the gradient is too small to be clipped"
        assert learner.stored  # which gathers the weights
        for name, (weight, gradient) in before.items():
            gradient = gradient * optim.grad_clip / norm
            expected = weight * (1 - optim.lr * optim.weight_decay) - optim.lr * gradient / (gradient.abs() + optim.eps)
            found = params[name].detach().cpu().double()
            assert torch.allclose(found, expected, rtol=2**-8 * 1.01, atol=1e-6), f"step: {name}"


def check_rest(learner):
    """At rest with offload=all, nothing of a weight's size stays on the GPU; then the learner is as it was."""
    batch = the_batch(learner)
    before = score(learner, batch)[0]
    with learner.offload.training_state(), learner.offload.weights.lent():
        modules = [module for trainable in learner.trainables.values() for module in trainable.module.modules()]
        assert not any(getattr(module, "_fp8_workspaces", None) for module in modules), "rest: FP8 weights are kept"
        if learner.config.learner.offload == "all":
            left = torch.cuda.memory_allocated() % 2**25  # apart from cuBLAS's workspaces
            assert left < learner.offload.size / 4, f"rest: {left} bytes stay, {learner.offload.size} are lent"
    assert torch.equal(score(learner, batch)[0], before), "rest: the same weights give other log-probs"


def check_resume(learner, scratch):
    """A restored learner takes the same next step, and syncs the weights that it then computes with."""
    mesh, config, batch = learner.mesh, learner.config, the_batch(learner)
    store = CheckpointStore(scratch / "checkpoints", mesh, 1, config.run.checkpoint_format)
    store.write(1, learner.stored, config.model.path, {})
    store.commit(wait=True)
    restored = make_learner(config, mesh)
    store.load(store.latest(), restored.stored)
    synced = []
    for one in (learner, restored):
        learn(one, batch.select(torch.tensor([2])), 1)  # other replicas have nothing to learn from
        if one is restored:
            score(one, batch)  # a forward pass gathers the weights by itself
        with one.offload.training_state(), one.offload.weights.lent(), one.shards() as shards:
            synced.append({name: shards.read(name, box).cpu() for name, box in shards.boxes.items()})
    different = [name for name, tensor in synced[0].items() if not torch.equal(tensor, synced[1][name])]
    assert not different, f"resume: the next step gives another {different[0]}"
