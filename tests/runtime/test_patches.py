"""Patches are refused when their targets change, and only then. Run this file to record the targets' sources."""

import ast
import hashlib
import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from megarl.runtime.libraries import patch_targets, patches
from megarl.runtime.libraries.patches import change_of, definition, expect, patch, patched
from megarl.runtime.libraries.versions import LIBRARIES, imported_version, satisfies
from megarl.types import UserError

REVIEWED = Path(__file__).with_name("reviewed_sources.json")
EMULATED = Path(sys.prefix, "emulated-gpu")  # has Transformer Engine's own Python layer
STACK = "locked" if satisfies(imported_version("vllm"), f"~={LIBRARIES['vllm'].locked}") else "current"
# Those of verifiers are checked in its own interpreter, by every test that loads it.
TARGETS = {name: target for name, target in patch_targets.TARGETS.items() if target.library != "verifiers"}
INSTALLED = patches.folder_of
AUX_LOSS = "TopKRouter._apply_aux_loss"
IN_SOURCES = [  # of the installed releases
    name
    for name, target in TARGETS.items()
    if (target.uses or target.parameters)
    and not (target.absent_in and satisfies(imported_version(target.library), target.absent_in))
]


def folder_of(package):
    return INSTALLED(package) or EMULATED / package


def forget():
    change_of.cache_clear()
    patches._parsed.cache_clear()


@pytest.fixture(autouse=True)
def with_transformer_engine(monkeypatch):
    monkeypatch.setattr(patches, "folder_of", folder_of)
    forget()
    yield
    forget()


@pytest.fixture
def release(monkeypatch, tmp_path):
    """release(target, edit): a library of which only this target's files exist, each edited."""

    def make(name, edit):
        target = TARGETS[name]
        source = folder_of(LIBRARIES[target.library].package)
        for module in {target.module, *(place.partition(":")[0] for place, _ in target.uses if ":" in place)}:
            file = patches.source_file(LIBRARIES[target.library].package, module).relative_to(source)
            (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / file).write_text(edit((source / file).read_text()))
        monkeypatch.setattr(patches, "folder_of", lambda _: tmp_path)
        forget()

    return make


def digests():
    """Of each target's own code and of the functions that use it; layout and comments don't count."""
    found = {}
    for name, target in TARGETS.items():
        if target.library == "torch" or target.absent_in.startswith(">") and STACK == "current":
            continue
        nodes = (definition(name, place) for place in dict.fromkeys([name, *(place for place, _ in target.uses)]))
        code = "".join(ast.unparse(node) for node in nodes if isinstance(node, ast.FunctionDef))
        found[name] = hashlib.sha256(re.sub(r"[\s'\"\\]", "", code).encode()).hexdigest()[:12]
    return found


def test_the_installed_libraries_have_every_target():
    assert {name: change for name in TARGETS if (change := change_of(name))} == {}


def test_the_code_of_every_target_is_the_one_that_was_reviewed():
    """Runs check names, parameters and callers. What a function does can change without them."""
    reviewed = json.loads(REVIEWED.read_text())
    changed = [name for name, digest in digests().items() if digest != reviewed[STACK].get(name)]
    assert not changed, f"check that the patches of these are still right, then run python {__file__}"


@pytest.mark.parametrize("name", IN_SOURCES)
def test_a_renamed_target_is_refused_in_one_line(release, name):
    attribute = "output_layer" if name == "output_layer.forward" else name.rpartition(".")[2]
    release(name, lambda text: re.sub(rf"\b{attribute}\b", f"{attribute}_v2", text))
    with pytest.raises(UserError, match=rf"^{TARGETS[name].library} .* has changed {name}, .*; install [^\n]*$"):
        expect(name)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ("def _apply_aux_loss(\n        self,", "def _apply_aux_loss(self, weight,", r"it takes \(self, weight, probs"),
        ("= self._apply_aux_loss(", "= fused_aux_loss(", "TopKRouter.routing no longer has `self._apply_aux_loss"),
        ("class TopKRouter(", "class Router2(", "it is missing"),
    ],
)
def test_a_patch_of_a_changed_target_changes_nothing(release, old, new, said):
    release(AUX_LOSS, lambda text: text.replace(old, new))
    router = SimpleNamespace(_apply_aux_loss="Megatron's")
    with pytest.raises(UserError, match=said):
        patch(router, AUX_LOSS, "megarl's")
    assert router._apply_aux_loss == "Megatron's"


def test_other_changes_to_the_file_stop_no_run(release):
    def edit(text):
        text = text.replace("    def _apply_aux_loss(", "    @jit_fuser  # faster\n    def _apply_aux_loss(")
        return ast.unparse(ast.parse(text.replace("_apply_z_loss", "_z_loss").replace("torch.Tensor", "Tensor")))

    release(AUX_LOSS, edit)
    patch(router := SimpleNamespace(_apply_aux_loss="Megatron's"), AUX_LOSS, "megarl's")
    assert router._apply_aux_loss == "megarl's"


def test_a_module_that_has_moved_or_an_object_without_the_attribute_is_refused(monkeypatch, tmp_path):
    with pytest.raises(UserError, match="it is missing"):
        patch(SimpleNamespace(), AUX_LOSS, None)
    monkeypatch.setattr(patches, "folder_of", lambda _: tmp_path)
    forget()
    with pytest.raises(UserError, match="it is missing"):
        expect(AUX_LOSS)


def test_a_read_only_attribute_is_refused_in_one_line():
    class Router:
        __slots__ = ()
        _apply_aux_loss = "of the class"

    with pytest.raises(UserError, match="it is read-only"):
        patch(Router(), AUX_LOSS, None)


def test_a_new_read_of_an_object_that_megarl_supplies_is_refused(release):
    scaling = "logits = self._scale_logits(logits)"
    release("output_layer.forward", lambda text: text.replace(scaling, f"{scaling} * self.output_layer.scale"))
    with pytest.raises(UserError, match="now reads `self.output_layer.scale`"):
        expect("output_layer.forward")


def test_a_temporary_patch_leaves_the_object_as_it_was():
    class Router:
        _apply_aux_loss = "of the class"

    router = Router()
    with patched(router, AUX_LOSS, "outer"):
        with pytest.raises(KeyError), patched(router, AUX_LOSS, "inner"):
            raise KeyError
        assert router._apply_aux_loss == "outer"
    assert vars(router) == {}


if __name__ == "__main__":
    patches.folder_of = folder_of
    REVIEWED.write_text(json.dumps(json.loads(REVIEWED.read_text()) | {STACK: digests()}, indent=2) + "\n")
