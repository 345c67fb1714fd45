"""Log-probs from hidden states: against float64, with its gradients, in pieces, and in little memory."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from difficulties import gradient, reference, seeded, upstream
from torch.profiler import ProfilerActivity, profile

from megarl.ops import tuning
from megarl.ops.linear import linear_logprob, listed_logprobs
from megarl.ops.linear_loss import linear_loss

ROWS, WIDTH, VOCABULARY = 40, 18, 53  # several tiles and blocks each way, none of them whole
CASES = {
    "plain": {},
    "cold": {"temperature": 0.6},
    "padded vocabulary": {"vocab_size": 45},
    "shifted": {},
    "some masked, hot, padded": {"keep": 3, "temperature": 1.7, "vocab_size": 50},  # all but every third
    "all masked": {"keep": 1},
    "sampling masks": {"support": 0.08, "keep": 3, "temperature": 0.6, "vocab_size": 50},  # this share of the tokens
    "grammar masks": {"allowed": [1.0, 0.9, 0.1], "keep": 3, "vocab_size": 50},  # each mask's share of the tokens
}
CASES["both masks"] = CASES["sampling masks"] | CASES["grammar masks"]
# The logits are about 3, so this cap changes them all. A mask that came before it would be undone.
CASES |= {f"capped, {name}": CASES[name] | {"soft_cap": 2.0} for name in ("sampling masks", "grammar masks")}


def make(rows=ROWS, width=WIDTH, vocabulary=VOCABULARY, dtype=torch.float32):
    """(hidden [rows, width], weight [vocabulary, width], targets)."""
    generator = seeded(3)
    hidden = torch.randn(rows, width, generator=generator, dtype=torch.float64)
    weight = torch.randn(vocabulary, width, generator=generator, dtype=torch.float64) * 3 / width**0.5
    return hidden.to(dtype), weight.to(dtype), torch.randint(0, min(vocabulary, 45), (rows,), generator=generator)


def capped(logits, soft_cap):
    return soft_cap * torch.tanh(logits / soft_cap) if soft_cap else logits


def in_float64(hidden, weight, targets, support=None, allowed=None, soft_cap=None, **arguments):
    logits = capped(hidden.double() @ weight.double().T, soft_cap)
    if allowed is not None:
        bits = np.unpackbits(allowed[1][allowed[0]].numpy(), 1, len(weight), "little")
        logits = logits - 1e4 * torch.from_numpy(bits == 0).to(logits.device)
    logprobs, entropy = reference(logits, targets, **arguments)
    if support is not None:
        logits = logits + torch.full_like(logits, -1e4).index_put(support, logits.new_zeros(()))
        logprobs, _ = reference(logits, targets, **arguments)
    return logprobs, entropy


def check(case, vocabulary=VOCABULARY, group=None):
    """Compare values and gradients with float64, those by the weight in this rank's rows; return the values."""
    rank, size = (group.rank(), group.size()) if group else (0, 1)
    mine = slice(rank * vocabulary // size, (rank + 1) * vocabulary // size)
    hidden, weight, targets = make(vocabulary=vocabulary)
    arguments = dict(CASES[case])
    if "keep" in arguments:
        arguments["keep"] = torch.arange(ROWS) % arguments["keep"] > 0
    if "support" in arguments:  # many tiles have none of a row's, and some rows have only their target
        kept = torch.rand(ROWS, 45, generator=seeded(5)) < arguments["support"] * (torch.arange(ROWS) % 4 > 0)[:, None]
        arguments["support"] = tuple(kept.scatter(1, targets[:, None], True).nonzero().T.cpu())
        arguments["keep"] = arguments["keep"].cpu()
    if "allowed" in arguments:  # the first tiles have no mask
        rows, shares = torch.arange(ROWS) // 14, torch.tensor(arguments["allowed"])
        kept = torch.rand(3, 50, generator=seeded(5)) <= shares[:, None]
        kept[rows, targets] = True
        arguments["allowed"] = rows.cpu(), torch.from_numpy(np.packbits(kept.cpu().numpy(), 1, "little"))
        arguments["keep"] = arguments["keep"].cpu()
    if case == "shifted":
        hidden[:, 0], weight[:, 0] = torch.linspace(-20, 20, ROWS), 1.0

    def ours(x, w):
        return linear_logprob(x, w, targets, tp_group=group, **arguments)

    def exact(x, w):
        return in_float64(x, w, targets, **arguments)

    found = ours(hidden, weight[mine])
    for value, expected, bound in zip(found, exact(hidden, weight), (2e-5, 1e-5), strict=True):
        assert value.dtype == torch.float32 and (value - expected).abs().max() <= bound
    assert found[0].max() <= 0
    for of in (("logprob",), ("entropy",), ("logprob", "entropy")):
        by_hidden = gradient(lambda x: ours(x, weight[mine]), hidden, of)
        expected = gradient(lambda x: exact(x, weight), hidden.double(), of)
        assert (by_hidden - expected).abs().max() <= 1e-4
        by_weight = gradient(lambda w: ours(hidden, w), weight[mine], of)
        expected = gradient(lambda w: exact(hidden, w), weight.double(), of)
        assert (by_weight - expected[mine]).abs().max() <= 1e-4
        assert expected.abs().max() > 0.1 or case == "all masked"

    keep = arguments.get("keep", torch.ones(ROWS, dtype=torch.bool))
    factors = [values[keep] for values in upstream(ROWS)]

    def loss(logprobs, entropy, rows):
        return (logprobs * factors[0][rows] + entropy * factors[1][rows]).sum().float()

    x, w = hidden.clone().requires_grad_(), weight[mine].clone().requires_grad_()
    *in_one_pass, total = linear_loss(x, w, targets, loss, tp_group=group, **arguments)
    total.backward()
    assert all(map(torch.equal, in_one_pass, found, strict=True)), "an on-policy ratio wouldn't be 1"
    assert abs(total - loss(found[0][keep], found[1][keep], slice(None))) <= 1e-4
    assert (x.grad - gradient(lambda x: exact(x, weight), hidden.double())).abs().max() <= 1e-4
    assert (w.grad - expected[mine]).abs().max() <= 1e-4
    return *found, *check_listed(hidden, weight, targets, mine, group, arguments)


def check_listed(hidden, weight, targets, mine, group, arguments):
    """Compare both heads' log-probs of listed tokens, and the gradients of a loss of them; return the log-probs."""
    keep = arguments.get("keep", torch.ones(ROWS, dtype=torch.bool))
    x, w = hidden.double().requires_grad_(), weight.double().requires_grad_()
    drawn = torch.rand(ROWS, 45, generator=seeded(6)).scatter(1, targets[:, None], 0.1).argsort()[:, :9]
    drawn_logprobs = torch.stack([in_float64(x, w, ids, **arguments)[0] for ids in drawn.T], dim=1)
    is_listed = (drawn_logprobs > -1e3) & keep[:, None]  # inside the masks; about half of the rows list their target
    factors = torch.randn(ROWS, 11, generator=seeded(7)) * keep[:, None]

    def loss(logprobs, entropy, rows, listed):
        values = torch.cat([logprobs[:, None], entropy[:, None], listed.where(is_listed[rows], 0.0)], dim=1)
        return (values * factors[rows]).sum()

    def in_one_pass(x, w):
        def of_tile(logprobs, entropy, rows, listed):
            return loss(logprobs, entropy, keep.nonzero().flatten()[rows], listed)

        return linear_loss(x, w, targets, of_tile, tp_group=group, listed=drawn.where(is_listed, -1), **arguments)[2:]

    def in_two_passes(x, w):
        options = {"vocab_size": None, "temperature": 1.0, "logits_dtype": torch.float32} | arguments
        *values, listed = listed_logprobs(
            x, w, targets, tp_group=group, listed=drawn.cpu(), **options | {"keep": keep.cpu()}
        )
        return listed, loss(*values, slice(None), listed)

    expected = torch.autograd.grad(loss(*in_float64(x, w, targets, **arguments), slice(None), drawn_logprobs), (x, w))
    found = []
    for head in (in_one_pass, in_two_passes):
        inputs = hidden.clone().requires_grad_(), weight[mine].clone().requires_grad_()
        listed, total = head(*inputs)
        by_hidden, by_weight = torch.autograd.grad(total, inputs)
        found.append(listed.detach().where(is_listed, 0.0))
        assert (found[-1] - drawn_logprobs.where(is_listed, 0.0)).abs().max() <= 2e-5
        assert (by_hidden - expected[0]).abs().max() <= 1e-4 and (by_weight - expected[1][mine]).abs().max() <= 1e-4
    return found


@pytest.mark.parametrize("case", CASES)
def test_values_and_gradients_match_float64(ops, case):
    check(case)


def test_an_entropy_bonus_raises_the_tokens_that_a_sampling_mask_has_cut(ops):
    hidden, weight, targets = make(rows=1)
    likeliest = (hidden @ weight.T).argmax(1)
    support = torch.zeros(1, dtype=torch.int64, device="cpu"), likeliest.cpu()
    logprobs, entropy = linear_logprob(hidden, weight.requires_grad_(), likeliest, support=support)
    entropy.backward()
    by_logit = (weight.grad @ hidden.T).flatten()
    assert logprobs.item() == 0 and by_logit[likeliest] < -0.01
    assert by_logit[(hidden @ weight.T).argmin()] > 0


def test_a_masked_rows_log_prob_and_kept_entropy_do_not_depend_on_wider_masks_beside_it(ops):
    hidden, weight, targets = make(rows=4, vocabulary=400)
    options = {"keep": None, "tp_group": None, "vocab_size": None, "temperature": 0.7, "logits_dtype": torch.float32}
    results = []
    for widest in (50, 130, 400):
        support = tuple((torch.arange(400) < torch.tensor([50, 47, 45, widest])[:, None]).nonzero().T.cpu())
        logprobs, entropy, _ = listed_logprobs(
            hidden, weight, targets, support=support, entropy_of_kept=True, **options
        )
        results.append(torch.stack([logprobs[:3], entropy[:3]]))
    assert all(torch.equal(result, results[0]) for result in results)
    expected = reference(hidden[:1].double() @ weight[:50].double().T, targets[:1], temperature=0.7)
    assert (results[0][:, 0] - torch.cat(expected)).abs().max() < 1e-5


def check_on_a_rank():
    """One of eight ranks, in groups of 1, 2, 4 and 8. Of a vocabulary of 45, the last of eight has only padding."""
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.set_num_threads(1)
    tuning.TILES["cpu"] |= {"forward": (16, 20), "loss": (32, 7)}  # ranks must agree on the number of tiles
    groups = {size: dist.new_group(list(range(size))) for size in (1, 2, 4, 8)}
    for size, group in groups.items():
        for case in CASES if rank < size else ():
            for value in check(case, 56, group):
                values = [torch.empty_like(value) for _ in range(size)]
                dist.all_gather(values, value, group=group)
                assert all(torch.equal(value, other) for other in values), "the ranks disagree"
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.processes
def test_all_ranks_agree_bitwise_and_with_float64(run_ranks):
    run_ranks(__file__, 8)


def test_tensors_may_lie_in_memory_as_they_like(ops):
    hidden, weight, targets = make()
    turned = hidden.t().contiguous().t().requires_grad_()
    logprob, _ = linear_logprob(turned, weight.t().contiguous().t(), targets)
    logprob.sum().backward()  # a gradient of one number, expanded
    straight = hidden.double().requires_grad_()
    in_float64(straight, weight, targets)[0].sum().backward()
    assert (turned.grad - straight.grad).abs().max() <= 1e-4


def test_gradients_pass_torchs_own_check(on_cpu):
    hidden, weight, targets = make(5, 4, 7, torch.float64)
    leaves = (hidden.requires_grad_(), weight.requires_grad_())
    keep = torch.tensor([True, True, False, True, True])
    assert torch.autograd.gradcheck(
        lambda h, w: linear_logprob(h, w, targets % 6, keep=keep, vocab_size=6, temperature=0.8), leaves
    )


def test_the_gradient_of_the_weight_is_added_to_its_main_grad(ops):
    hidden, weight, targets = make()
    expected = gradient(lambda x: linear_logprob(hidden, x, targets), weight)
    weight.requires_grad_()
    weight.main_grad = torch.ones_like(weight)
    for _ in range(2):
        logprob, entropy = linear_logprob(hidden, weight, targets)
        by_logprob, by_entropy = upstream(ROWS)
        ((logprob * by_logprob).sum() + (entropy * by_entropy).sum()).backward()
    assert weight.grad is None
    assert (weight.main_grad - 1 - 2 * expected).abs().max() <= 1e-5


def test_a_frozen_weight_gets_no_gradient():
    hidden, weight, targets = make()
    weight.main_grad = torch.zeros_like(weight)
    logprob, _ = linear_logprob(hidden.requires_grad_(), weight, targets)
    logprob.sum().backward()
    assert hidden.grad.abs().max() > 0 and weight.main_grad.abs().max() == 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_token_has_the_same_bits_in_whatever_micro_batch_it_comes(ops, dtype):
    hidden, weight, targets = make(dtype=dtype)
    whole = linear_logprob(hidden, weight, targets)
    order = torch.randperm(ROWS, generator=seeded(4))
    parts = [linear_logprob(hidden[rows], weight, targets[rows]) for rows in order.split([1, 7, ROWS - 8])]
    for value, pieces in zip(whole, zip(*parts, strict=True), strict=True):
        assert torch.equal(value[order], torch.cat(pieces))
    masked = linear_logprob(hidden, weight, targets, keep=torch.arange(ROWS) % 2 == 0)
    for value, some in zip(whole, masked, strict=True):
        assert torch.equal(value[::2], some[::2]) and (some[1::2] == 0).all()


def test_bfloat16_weights_lose_nothing_more_unless_the_logits_are_rounded(ops):
    hidden, weight, targets = make(dtype=torch.bfloat16)
    exact, _ = in_float64(hidden, weight, targets)
    kept, _ = linear_logprob(hidden, weight, targets)
    rounded, _ = linear_logprob(hidden, weight, targets, logits_dtype=torch.bfloat16)
    assert (kept - exact).abs().max() <= 2e-5
    assert 1e-3 < (rounded - exact).abs().max() < 0.1


@pytest.mark.slow
def test_sums_of_bfloat16_products_are_not_rounded_on_the_way(monkeypatch):
    """What is left is the rounding of the logits' gradient before the products: under twice that of the result."""
    monkeypatch.undo()  # the tiles of the CPU
    hidden, weight, targets = make(600, 64, 20000, torch.bfloat16)
    rounded = {}
    for name, leaf in (("hidden", hidden), ("weight", weight)):

        def function(x, name=name, compute=linear_logprob):
            return compute(x, weight, targets) if name == "hidden" else compute(hidden, x, targets)

        expected = gradient(lambda x, function=function: function(x, compute=in_float64), leaf.double())
        error = (gradient(function, leaf) - expected).norm()
        rounded[name] = float(error / (expected.bfloat16() - expected).norm())
    assert max(rounded.values()) < 2, rounded


def test_a_token_keeps_its_bits_in_tiles_of_the_cpus_size(on_cpu, monkeypatch):
    monkeypatch.undo()
    for width, vocabulary in ((64, 97), (576, 9000)):
        hidden, weight, targets = make(300, width, vocabulary)
        whole = linear_logprob(hidden, weight, targets)
        order = torch.randperm(300, generator=seeded(4))
        parts = [linear_logprob(hidden[rows], weight, targets[rows]) for rows in order.split([1, 77, 222])]
        for value, pieces in zip(whole, zip(*parts, strict=True), strict=True):
            assert torch.equal(value[order], torch.cat(pieces))


def test_bfloat16_gradients_are_as_good_as_their_type(ops):
    hidden, weight, targets = make(dtype=torch.bfloat16)
    by_hidden = gradient(lambda x: linear_logprob(x, weight, targets), hidden)
    expected = gradient(lambda x: in_float64(x, weight, targets), hidden.double())
    assert by_hidden.dtype == torch.bfloat16
    assert (by_hidden - expected).norm() / expected.norm() < 0.01
    weight.requires_grad_()
    weight.main_grad = torch.zeros(weight.shape)
    logprob, entropy = linear_logprob(hidden, weight, targets)
    by_logprob, by_entropy = upstream(ROWS)
    ((logprob * by_logprob).sum() + (entropy * by_entropy).sum()).backward()
    expected = gradient(lambda x: in_float64(hidden, x, targets), weight.detach().double())
    assert (weight.main_grad - expected).norm() / expected.norm() < 0.01


def peak_bytes(function) -> int:
    """The most that torch had allocated at a time beyond what was there before, by the profiler's count."""
    with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as events:
        function()
    now = peak = 0
    for event in events.profiler.kineto_results.events():
        if event.name() == "[memory]":
            now += event.nbytes()
            peak = max(peak, now)
    return peak


@pytest.mark.full
@pytest.mark.slow
def test_the_logits_are_never_in_memory(on_cpu, monkeypatch, capsys):
    monkeypatch.undo()  # the tiles of the CPU
    rows, vocabulary, width = 2048, 32000, 512
    hidden, weight, targets = make(rows, width, vocabulary)
    hidden.requires_grad_()
    weight.requires_grad_()
    weight.main_grad = torch.zeros_like(weight)

    def ours():
        logprob, entropy = linear_logprob(hidden, weight, targets)
        (logprob.sum() + entropy.sum()).backward()

    def naive():
        log_p = (hidden @ weight.T).log_softmax(-1)
        entropy = -(log_p.exp() * log_p).sum(-1)
        (log_p.gather(-1, targets[:, None]).sum() + entropy.sum()).backward()

    tiles = [rows * columns * 4 for rows, columns in map(tuning.TILES["cpu"].get, ("forward", "backward"))]
    bound = 4 * max(tiles) + 2 * hidden.numel() * 4  # logits, two arrays in between, the boolean one; dh twice
    peaks = peak_bytes(ours), peak_bytes(naive)
    with capsys.disabled():
        print(
            f"\nlog-probs and gradients of {rows} tokens, vocabulary {vocabulary}, hidden {width}: peak "
            f"{peaks[0] / 2**20:.0f} MiB (bound {bound / 2**20:.0f}) against {peaks[1] / 2**20:.0f} MiB with logits"
        )
    assert peaks[0] <= bound
    assert peaks[1] >= 3 * rows * vocabulary * 4


if __name__ == "__main__":
    check_on_a_rank()


@pytest.mark.parametrize(("count", "soft_cap"), [(3, None), (50, None), (3, 2.0)])
def test_the_logprobs_of_listed_tokens_and_their_gradients_are_those_of_float64(count, soft_cap, ops, small_blocks):
    hidden, weight, targets = make()
    listed, keep = torch.rand(ROWS, 50, generator=seeded(6)).argsort()[:, :count], torch.arange(ROWS) % 3 > 0
    factors, found = torch.randn(ROWS, count, generator=seeded(7)), []

    def ours(x, w):
        named = {"tp_group": None, "vocab_size": 50, "temperature": 0.7, "logits_dtype": torch.float32}
        return listed_logprobs(x, w, targets, keep=keep.cpu(), listed=listed.cpu(), soft_cap=soft_cap, **named)[2]

    def exact(x, w):
        logits = capped(x.double() @ w.double()[:50].T, soft_cap)
        return (logits / 0.7).log_softmax(-1).gather(1, listed) * keep[:, None]

    for function in (ours, exact):
        inputs = hidden.clone().requires_grad_(), weight.clone().requires_grad_()
        values = function(*inputs)
        found.append([values.double(), *torch.autograd.grad((values * factors).sum(), inputs)])
    for value, expected in zip(*found, strict=True):
        assert (value - expected).norm() < 1e-5 * expected.norm()


@pytest.mark.parametrize("passes", [1, 2])
def test_bfloat16_keeps_a_gradient_of_listed_tokens_that_nearly_cancels(ops, passes):
    """The listed tokens' mean score is minus that of the others, which have hardly any probability here."""
    hidden, weight, targets = make(dtype=torch.bfloat16)
    logits = hidden.double() @ weight.double().T
    shares, listed = logits.softmax(-1).topk(40)
    assert 1e-5 < 1 - shares.sum(1).mean() < 1e-3

    def loss(logprobs, entropy, rows, of_listed):
        return (shares[rows].float() * of_listed).sum()

    x = hidden.double().requires_grad_()
    (expected,) = torch.autograd.grad((shares * (x @ weight.double().T).log_softmax(-1).gather(1, listed)).sum(), x)
    hidden.requires_grad_()
    if passes == 1:
        linear_loss(hidden, weight, targets, loss, listed=listed)[-1].backward()
    else:
        options = {"keep": None, "tp_group": None, "vocab_size": None, "temperature": 1.0}
        *values, of_listed = listed_logprobs(
            hidden, weight, targets, listed=listed.cpu(), logits_dtype=torch.float32, **options
        )
        loss(*values, slice(None), of_listed).backward()
    assert (hidden.grad - expected).norm() < 0.01 * expected.norm()
